"""The base class of tests in the lab. They run only with KUBERNETES_LAB; FULL=1 adds the slow ones."""

import json
import os
import secrets
import time
import unittest

from tests.real.kubernetes.lab import TIMEOUT, Lab

INDEX = "batch.kubernetes.io/job-completion-index"


def create_object(kind, name, **fields):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}


def get_name(pod):
    return pod["metadata"]["name"]


def get_ending(pod):
    """Return how the pod's container ended, or an empty dictionary."""
    statuses = pod["status"].get("containerStatuses")
    return statuses[0]["state"].get("terminated", {}) if statuses else {}


@unittest.skipUnless("KUBERNETES_LAB" in os.environ, "run `make kubernetes` to test on a real Kubernetes")
class KubernetesTestCase(unittest.TestCase):
    """Each test has its own Kubernetes namespace, with a token and a volume that every node and the test can see."""

    def setUp(self):
        self.lab = Lab(int(os.environ["KUBERNETES_LAB"]))
        self.namespace = f"test-{secrets.token_hex(4)}"
        secret = create_object("Secret", "flodl-token", stringData={"token": secrets.token_hex(16)})
        self.apply(create_object("Namespace", self.namespace), secret)
        # A pod without a controller is refused until the namespace has its service account.
        self.wait_until(lambda: self.list_objects("serviceaccounts"))
        self.shared = self.add_volume("shared", "ReadWriteMany")
        self.shared.chmod(0o777)
        (self.shared / "events").touch()
        (self.shared / "events").chmod(0o666)
        claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        self.apply(create_object("PersistentVolumeClaim", "shared", spec=claim))
        self.addCleanup(self.kubectl, "delete", "jobs,deployments,pods", "--all", "--grace-period=1", "--wait=false")
        self.addCleanup(self._print_logs)

    def _print_logs(self):
        print(
            self.kubectl("get", "pods", "--output=wide"), self.kubectl("events"), (self.shared / "events").read_text()
        )
        for pod in self.list_pods():
            lines = self.kubectl("logs", "--tail=40", "--request-timeout=10s", get_name(pod), check=False)
            print(f"--- {get_name(pod)}\n{lines}")

    def add_volume(self, claim, mode):
        """Create the volume for a claim, and return its directory. Unlike hostPath, a local volume honors fsGroup."""
        name = f"{self.namespace}-{claim}"
        directory = self.lab.directory / "volumes" / name
        directory.mkdir()
        any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {
            "capacity": {"storage": "4Gi"},
            "accessModes": [mode],
            "local": {"path": f"/run/lab/volumes/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
            "claimRef": {"namespace": self.namespace, "name": claim},
        }
        self.apply(create_object("PersistentVolume", name, spec=spec))
        return directory

    def kubectl(self, *arguments, **options):
        return self.lab.run("kubectl", f"--namespace={self.namespace}", *arguments, **options)

    def apply(self, *objects):
        self.kubectl("apply", "--filename=-", stdin="\n".join(map(json.dumps, objects)))

    def list_objects(self, kind, *arguments):
        return json.loads(self.kubectl("get", kind, "--output=json", *arguments))["items"]

    def list_pods(self, index=None):
        """Return the pods, or those with a completion index, oldest first."""
        selector = "" if index is None else f"{INDEX}={index}"
        return self.list_objects("pods", f"--selector={selector}", "--sort-by=.metadata.creationTimestamp")

    def read_log(self, pod):
        return self.kubectl("logs", get_name(pod))

    def evict(self, pod):
        """Evict a pod as ``kubectl drain`` does."""
        eviction = {**create_object("Eviction", get_name(pod)), "apiVersion": "policy/v1"}
        url = f"/api/v1/namespaces/{self.namespace}/pods/{get_name(pod)}/eviction"
        self.kubectl("create", f"--raw={url}", "--filename=-", stdin=json.dumps(eviction))

    def kill(self, pod):
        """Kill every process of the pod's container at once, as an OOM kill does under cgroup v2."""
        container = pod["status"]["containerStatuses"][0]["containerID"].partition("://")[2]
        command = ("ctr", "--namespace=k8s.io", "task", "kill", "--all", "--signal=KILL", container)
        self.lab.run_on(pod["spec"]["nodeName"], *command)

    def inject(self, fault):
        (self.shared / "next").write_text(fault)
        (self.shared / "next").rename(self.shared / "fault")

    def list_events(self):
        """Return the names of the events that the ranks have recorded."""
        return [json.loads(line)["name"] for line in (self.shared / "events").read_text().split("\n")[:-1]]

    def wait_until(self, condition):
        """Return the condition's first true value."""
        deadline = time.monotonic() + TIMEOUT
        while not (value := condition()):
            self.assertLess(time.monotonic(), deadline, "timed out")
            time.sleep(1)
        return value

    def find_job_result(self):
        """Return ``SuccessCriteriaMet`` or ``Failed``, or None if no Job has ended."""
        # A Job does not become Complete while it has a terminating pod, which a dead node never removes.
        types = [each["type"] for job in self.list_objects("jobs") for each in job["status"].get("conditions", [])]
        return next((name for name in types if name in ("SuccessCriteriaMet", "Failed")), None)

    def wait_for_events(self, count, name):
        self.wait_until(lambda: self.list_events().count(name) >= count or self.find_job_result())
        self.assertGreaterEqual(self.list_events().count(name), count, "the Job has ended")

    def wait_for_message(self, index):
        """Return the termination message of the earliest pod with this index."""
        return self.wait_until(lambda: get_ending(self.list_pods(index)[0]).get("message"))

    def start(self, job):
        """Apply a Job's manifest, and wait until its ranks train."""
        self.apply(*job.objects)
        self.wait_for_events(job.spec["completions"], "start")
        self.wait_until(lambda: all(pod["status"]["phase"] != "Pending" for pod in self.list_pods()))

    def assert_completes(self, world_size):
        """Let the ranks finish, and check that one world of this size did."""
        (self.shared / "finish").touch()
        self.assertEqual(self.wait_until(self.find_job_result), "SuccessCriteriaMet")
        self.assertEqual(self.list_events().count("done"), world_size)
