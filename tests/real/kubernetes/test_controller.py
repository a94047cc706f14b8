"""controller.yaml and workers.yaml, with and without failover."""

from tests.real.kubernetes.cases import KubernetesTestCase
from tests.real.kubernetes.manifests import TEMPLATES, load_controller, load_workers
from tests.support.full import full_only

CONTROLLER = "--selector=app=flodl-controller"


class ControllerTests(KubernetesTestCase):
    def enable_failover(self):
        self.add_volume("flodl-state", "ReadWriteOncePod")
        self.kubectl("apply", "--filename=-", stdin=(TEMPLATES / "failover/volume.yaml").read_text())
        patch = (TEMPLATES / "failover/controller-patch.yaml").read_text()
        self.kubectl("patch", "deployment", "flodl-controller", f"--patch={patch}")
        self.kubectl("rollout", "status", "deployment/flodl-controller")

    def test_ranks_keep_training_through_a_failover(self):
        self.apply(*load_controller().objects)
        self.enable_failover()
        self.start(load_workers("--master-addr=rank0", has_torch=True))
        self.assertNotRegex(self.kubectl("logs", CONTROLLER, "--tail=-1"), "has no effect|other users can read")
        self.kubectl("delete", "pod", CONTROLLER)
        for index in (0, 1):
            self.wait_until(lambda index=index: "resumed" in self.read_log(self.list_pods(index)[0]))
        self.assert_completes(2)
        self.assertEqual(self.list_events().count("start"), 2)

    @full_only
    def test_eviction_of_the_first_worker_replaces_only_that_pod(self):
        self.apply(*load_controller().objects)
        self.start(load_workers())
        self.evict(self.list_pods(0)[0])
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertEqual(len(self.list_pods(1)), 1)

    @full_only
    def test_seven_workers_train_again_after_losing_the_controller(self):
        self.apply(*load_controller(7).objects)
        self.start(load_workers(pods=7))
        self.kubectl("delete", "pod", CONTROLLER)
        self.wait_for_events(14, "start")
        self.assert_completes(7)
