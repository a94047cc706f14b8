"""Power failures and network outages. They affect the whole lab, so these tests run alone."""

import time

from tests.real.kubernetes.cases import KubernetesTestCase, get_name
from tests.real.kubernetes.manifests import load_controller, load_launch, load_workers
from tests.support.full import full_only


@full_only
class NodeTests(KubernetesTestCase):
    def start_on_separate_nodes(self, job):
        job.forbid_shared_nodes()
        self.start(job)

    def power_off(self, pod):
        node = pod["spec"]["nodeName"]
        self.lab.power_off(node)
        self.addCleanup(self.lab.power_on, node)

    def test_first_node_loses_power(self):
        self.start_on_separate_nodes(load_launch(has_torch=True))
        self.power_off(self.list_pods(0)[0])
        self.wait_for_events(4, "start")
        self.assert_completes(2)

    def test_node_of_a_worker_loses_power(self):
        self.apply(*load_controller().objects)
        self.start_on_separate_nodes(load_workers(has_torch=True))
        (controller,) = self.list_objects("pods", "--selector=app=flodl-controller")
        lost = 1 if self.list_pods(0)[0]["spec"]["nodeName"] == controller["spec"]["nodeName"] else 0
        self.power_off(self.list_pods(lost)[0])
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertEqual(len(self.list_pods(1 - lost)), 1)

    def test_outage_of_30_seconds_costs_no_pod(self):
        self.start_on_separate_nodes(load_launch(has_torch=True))
        pods = self.list_pods()
        with self.lab.disconnect(self.list_pods(0)[0]["spec"]["nodeName"]):
            time.sleep(30)
        # The API server's connection to that node may fail at first.
        name = get_name(self.list_pods(0)[0])
        self.wait_until(lambda: "is responding again" in self.kubectl("logs", name, check=False))
        self.assert_completes(2)
        self.assertCountEqual(map(get_name, self.list_pods()), map(get_name, pods))
        self.assertEqual(self.list_events().count("start"), 2)
