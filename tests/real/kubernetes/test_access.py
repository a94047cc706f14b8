"""launch.yaml without its token, and beside a pod of another user. The lab does not enforce the NetworkPolicy."""

import json

from tests.real.kubernetes.cases import KubernetesTestCase, create_object, get_ending, get_name
from tests.real.kubernetes.manifests import IMAGE, load_launch
from tests.support.accounts import PING_STORE, PRIVATE_ROUTES

OWNER, STRANGER = 61001, 61002
ERROR = "simulated bad batch"
HOST, PORT = "launch-0.launch", "29500"
ENDPOINT = f"{HOST}:{PORT}"
PORT_FORWARD = f"""
kubectl --namespace="$1" port-forward "$2" {PORT} >&2 &
curl -sS --retry 60 --retry-delay 1 --retry-connrefused localhost:{PORT}/run.json
kill $!
"""


class AccessTests(KubernetesTestCase):
    def test_joining_pod_without_a_token_gives_the_remedy(self):
        job = load_launch()
        job.container["command"].remove("--token-file=/run/secrets/flodl/token")
        job.spec["backoffLimitPerIndex"] = 0
        # The Job would otherwise delete its first pod.
        del job.spec["maxFailedIndexes"]
        self.apply(*job.objects)
        self.wait_until(lambda: self.list_pods(1))
        message = self.wait_for_message(1)
        for text in ("shared home", ".flodl-tw.token", "FLODL_JOIN_TOKEN"):
            self.assertIn(text, message)
        self.assertEqual(get_ending(self.list_pods(1)[0])["exitCode"], 2)
        self.assertEqual(self.list_events(), [])

    def add_stranger(self):
        """Add an idle pod that has the shared volume, but not the token."""
        mounts = [{"name": "shared", "mountPath": "/shared"}]
        spec = {
            "securityContext": {"runAsUser": STRANGER, "runAsGroup": STRANGER},
            "containers": [{"name": "shell", "image": IMAGE, "command": ["sleep", "inf"], "volumeMounts": mounts}],
            "volumes": [{"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}}],
        }
        self.apply(create_object("Pod", "stranger", spec=spec))

    def run_in(self, pod, *command):
        """Return the exit status and output of a command in a pod."""
        text = self.kubectl("exec", pod, "--", "sh", "-c", '"$@" 2>&1; printf "\\n%s" $?', "sh", *command)
        output, _, status = text.rpartition("\n")
        return int(status), output.strip()

    def test_pod_of_another_user_cannot_join_or_read(self):
        job = load_launch()
        job.set_user(OWNER, runAsGroup=OWNER)
        self.add_stranger()
        self.start(job)
        self.inject("crash")
        self.wait_for_events(4, "start")
        first, second = (get_name(self.list_pods(index)[0]) for index in (0, 1))

        launch = ("flodl-tw", "launch", "--nnodes=2", f"--rdzv-endpoint={ENDPOINT}", "--rdzv-id=launch", "train.py")
        status, output = self.run_in("stranger", *launch)
        self.assertEqual(status, 2, output)
        self.assertIn("does not have this host's token", output)

        ping = ("python", "-c", PING_STORE, HOST, PORT)
        self.assertEqual(self.run_in("stranger", *ping), (0, "refused"))
        self.assertEqual(self.run_in(second, *ping), (0, "served"))

        _, state = self.run_in("stranger", "curl", "-sS", f"{ENDPOINT}/state.json")
        self.assertEqual((json.loads(state)["phase"], json.loads(state)["joined_hosts"]), ("training", 2))
        urls = [word for route in PRIVATE_ROUTES for word in ("-o/dev/null", f"{ENDPOINT}/{route}")]
        _, codes = self.run_in("stranger", "curl", "-sS", "-m60", "-w%{http_code} ", *urls)
        self.assertEqual(codes.split(), ["403"] * len(PRIVATE_ROUTES))
        status, output = self.run_in("stranger", "flodl-tw", "abort", ENDPOINT)
        self.assertNotEqual(status, 0)
        self.assertIn("token", output)

        search = ("grep", "-rh", ERROR, "/shared/flodl-tw")
        self.wait_until(lambda: ERROR in self.run_in(first, *search)[1])
        self.assertNotIn(ERROR, self.run_in("stranger", *search)[1])
        # The guide's port-forward needs no key, because containerd connects as root.
        self.assertIn(ERROR, self.lab.run("sh", "-c", PORT_FORWARD, "sh", self.namespace, first))
        self.assert_completes(2)
        self.assertEqual(self.list_events().count("start"), 4)
