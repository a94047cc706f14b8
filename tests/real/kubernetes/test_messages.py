"""What a user can read after a failure: the pod's last lines, and the report."""

import json
import re
import textwrap

from tests.real.kubernetes.cases import KubernetesTestCase, get_ending
from tests.real.kubernetes.manifests import (
    GUIDE,
    IMAGE,
    load_controller,
    load_fragile_launch,
    load_launch,
    load_workers,
)
from tests.support.full import full_only


class ReportTests(KubernetesTestCase):
    def crash(self, job):
        """Return the report command in the last lines of a failed pod."""
        self.start(job)
        self.inject("crash")
        self.assertEqual(self.wait_until(self.find_job_result), "Failed")
        # The Job deletes the pods that are still running when one fails.
        message = next(filter(None, map(get_ending, self.list_pods())))["message"]
        self.assertIn("simulated bad batch", message)
        return re.search("flodl-tw report .*", message)[0]

    def run_in_shell(self, command, security_context=None):
        """Run a command in the guide's shell, and return its output."""
        line = textwrap.dedent(re.search(r"(?s) +kubectl run .*?\n\n", GUIDE.read_text())[0])
        # The test has no terminal.
        line = line.replace(" -it ", f" -i --namespace={self.namespace} --pod-running-timeout=5m ")
        line = line.replace("train:latest", IMAGE)
        line = line.replace('{"spec": {', f'{{"spec": {{"securityContext": {json.dumps(security_context)},')
        return self.lab.run("sh", "-c", line, stdin=f"{command} 2>&1; exit 0\n")

    def test_printed_command_shows_the_report(self):
        command = self.crash(load_fragile_launch())
        self.assertIn("simulated bad batch", self.run_in_shell(command))

    @full_only
    def test_report_survives_fs_group(self):
        job = load_fragile_launch(pods=1)
        job.set_user(1000, fsGroup=1000)
        command = self.crash(job)
        self.assertIn("simulated bad batch", self.run_in_shell(command, job.pod["securityContext"]))

    @full_only
    def test_refusal_without_the_change_policy_names_a_remedy_that_works(self):
        job = load_fragile_launch(pods=1)
        job.set_user(1000, fsGroup=1000)
        command = self.crash(job)
        refusal = self.run_in_shell(command, {"runAsUser": 1000, "fsGroup": 1000})
        self.assertIn("fsGroupChangePolicy: OnRootMismatch", refusal)
        chmod = re.search(r"chmod [^,;]*", refusal)[0]
        self.assertIn("simulated bad batch", self.run_in_shell(f"{chmod} && {command}", job.pod["securityContext"]))


@full_only
class LastLinesTests(KubernetesTestCase):
    def test_killed_first_pod_is_named(self):
        self.start(load_launch())
        self.kill(self.list_pods(0)[0])
        self.assertIn("controller at launch-0.launch:29500", self.wait_for_message(1).splitlines()[-1])

    def test_service_without_a_ready_pod_is_explained_in_words(self):
        controller = load_controller()
        controller.spec["replicas"] = 0
        self.apply(*controller.objects, *load_workers("--connect-timeout=10", pods=1).objects)
        self.wait_until(self.list_pods)
        message = self.wait_for_message(0)
        self.assertRegex(message, "cannot connect to flodl-controller:29500 .*refused")
        self.assertNotRegex(message, r"Failure instance|twisted\.|closed cleanly")

    def test_memory_limit_is_not_blamed_on_the_host(self):
        job = load_fragile_launch(pods=1)
        job.container["resources"] = {"limits": {"memory": "300Mi"}}
        self.start(job)
        self.inject("memory")
        message = self.wait_for_message(0)
        self.assertIn("the job reached its memory limit on launch-0", message)
        self.assertNotRegex(message, "host memory ran out|other jobs")


@full_only
class RestrictedLevelTests(KubernetesTestCase):
    def start_restricted(self, job):
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")
        job.restrict()
        self.start(job)

    def test_hang_is_located_and_restarted(self):
        job = load_launch("--hang-timeout=30", has_torch=True)
        # DDP imports a module that fails without a writable directory.
        job.container["env"] = [{"name": "TORCHINDUCTOR_CACHE_DIR", "value": "/dev/shm/inductor"}]
        self.start_restricted(job)
        self.inject("hang")
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertIn("time.sleep(600)", self.read_log(self.list_pods(0)[0]))

    def test_exception_is_reported_without_a_warning(self):
        self.start_restricted(load_fragile_launch(pods=1))
        self.inject("crash")
        self.assertIn("simulated bad batch", self.wait_for_message(0).splitlines()[-1])
        (pod,) = self.list_pods()
        self.assertEqual(get_ending(pod)["exitCode"], 1)
        self.assertNotIn("cannot create the error file directory", self.read_log(pod))
