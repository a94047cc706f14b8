"""launch.yaml through crashes, evictions and changes of the first pod's address."""

import time

from tests.real.kubernetes.cases import KubernetesTestCase, get_name
from tests.real.kubernetes.manifests import load_launch
from tests.support.full import full_only


class LaunchTests(KubernetesTestCase):
    def test_torch_trains_through_a_crash_in_the_same_pods(self):
        self.start(load_launch(has_torch=True))
        self.inject("crash")
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        logs = [self.read_log(pod) for pod in self.list_pods()]
        self.assertEqual(len(logs), 2)
        self.assertIn("simulated bad batch", self.read_log(self.list_pods(0)[0]))
        self.assertNotIn("other users can read", "".join(logs))

    def test_eviction_of_a_later_pod_replaces_only_that_pod(self):
        self.start(load_launch())
        self.evict(self.list_pods(1)[0])
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertEqual(self.list_events().count("saved"), 2)
        self.assertEqual(len(self.list_pods(0)), 1)

    def test_eviction_of_the_first_of_seven_pods(self):
        """Seven failed pods would exceed a ``backoffLimit`` of 6."""
        self.start(load_launch(pods=7))
        self.evict(self.list_pods(0)[0])
        self.wait_for_events(14, "start")
        self.assert_completes(7)

    def evict_during_slow_save(self, index):
        self.start(load_launch())
        (self.shared / "hold").touch()
        self.evict(self.list_pods(index)[0])
        self.wait_for_events(2, "saving")
        # The replacement starts meanwhile, and Kubernetes's default grace period of 30 s would end.
        time.sleep(45)
        (self.shared / "hold").unlink()
        self.wait_for_events(4, "start")
        self.assertEqual(self.list_events()[2:], ["saving", "saving", "saved", "saved", "start", "start"])
        self.assert_completes(2)

    @full_only
    def test_slow_save_at_the_eviction_of_the_first_pod(self):
        self.evict_during_slow_save(0)

    @full_only
    def test_slow_save_at_the_eviction_of_a_later_pod(self):
        self.evict_during_slow_save(1)

    @full_only
    def test_killed_later_pod_is_replaced(self):
        self.start(load_launch())
        self.kill(self.list_pods(1)[0])
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertEqual(len(self.list_pods(0)), 1)

    def schedule(self, index):
        pod = self.wait_until(lambda: self.list_pods(index))[0]
        self.kubectl("patch", "pod", get_name(pod), '--patch={"spec": {"schedulingGates": null}}')

    @full_only
    def test_name_of_the_first_pod_resolves_late(self):
        job = load_launch()
        job.pod["schedulingGates"] = [{"name": "lab.invalid/wait"}]
        self.apply(*job.objects)
        self.schedule(1)
        self.wait_until(lambda: self.list_pods(1)[0]["status"]["phase"] == "Running")
        time.sleep(60)
        self.schedule(0)
        self.wait_for_events(2, "start")
        self.assert_completes(2)
        self.assertEqual(len(self.list_pods()), 2)

    @full_only
    def test_name_of_the_first_pod_is_stale(self):
        job = load_launch()
        self.start(job)
        # Once the cached answer has expired, the next one stays for a whole period.
        time.sleep(31)
        answer = self.kubectl("exec", get_name(self.list_pods(1)[0]), "--", "getent", "ahostsv4", "launch-0.launch")
        self.kubectl("delete", "job", "launch", "--cascade=foreground")
        self.apply(*job.objects)
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertNotEqual(self.list_pods(0)[0]["status"]["podIP"], answer.split()[0])
        self.assertEqual(len(self.list_pods()), 2)
