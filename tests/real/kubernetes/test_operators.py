"""trainjob.yaml and the guide's commands, in the Job or pods that each operator would create. No operator runs."""

import re

from tests.real.kubernetes.cases import KubernetesTestCase, create_object, get_ending
from tests.real.kubernetes.manifests import GUIDE, adapt_command, load_launch, load_trainjob
from tests.support.full import full_only

PET_SIZE = {"PET_NNODES": 2, "PET_NPROC_PER_NODE": 1}


def load_guide_pod(operator):
    """Return launch.yaml's pod with the operator's command, and with the options that the guide says to add."""
    job = load_launch()
    command = re.search(rf"(?m)^\| `?{operator}.* \| `(flodl-tw .*)` \|$", GUIDE.read_text())[1].split()
    options = [word for word in job.container["command"] if re.match("--(?!nnodes|nproc|rdzv)", word)]
    job.container["command"] = adapt_command(command, options, has_torch=True)
    return job.pod


@full_only
class TrainJobTests(KubernetesTestCase):
    def test_torch_trains_through_a_crash_in_the_same_pods(self):
        self.start(load_trainjob(has_torch=True))
        self.inject("crash")
        self.wait_for_events(4, "start")
        self.assert_completes(2)
        self.assertEqual(len(self.list_pods()), 2)

    def test_eviction_of_the_first_of_seven_pods(self):
        """The other six pods fail too, which ends a Job of Kubeflow's stock runtime."""
        self.start(load_trainjob(pods=7))
        self.evict(self.list_pods(0)[0])
        self.wait_for_events(14, "start")
        self.assert_completes(7)


@full_only
class OperatorTests(KubernetesTestCase):
    def add_pod(self, name, template, variables, subdomain):
        """Add a pod with a headless Service, which is the subdomain's or else its own."""
        environment = [{"name": key, "value": str(value)} for key, value in variables.items()]
        container = {**template["containers"][0], "env": environment}
        spec = {**template, "containers": [container], "hostname": name, "subdomain": subdomain}
        spec["enableServiceLinks"] = True
        labels = {"service": subdomain or name}
        pod = create_object("Pod", name, spec=spec)
        pod["metadata"]["labels"] = labels
        service = {"clusterIP": "None", "selector": labels, "publishNotReadyAddresses": bool(subdomain)}
        self.apply(create_object("Service", labels["service"], spec=service), pod)

    def assert_trains_through_a_crash(self, template, variables_by_pod, subdomain=None):
        for name, variables in variables_by_pod.items():
            self.add_pod(name, template, variables, subdomain)
        self.wait_for_events(2, "start")
        self.inject("crash")
        self.wait_for_events(4, "start")
        (self.shared / "finish").touch()
        self.wait_until(lambda: all(map(get_ending, self.list_pods())))
        self.assertEqual([get_ending(pod)["exitCode"] for pod in self.list_pods()], [0, 0])
        self.assertEqual(self.list_events().count("done"), 2)

    def test_pytorchjob(self):
        master = {"MASTER_ADDR": "train-master-0", "MASTER_PORT": 23456}
        common = {**PET_SIZE, **master, **{f"PET_{key}": value for key, value in master.items()}, "WORLD_SIZE": 2}
        names = ("train-master-0", "train-worker-0")
        pods = {name: {**common, "RANK": rank, "PET_NODE_RANK": rank} for rank, name in enumerate(names)}
        self.assert_trains_through_a_crash(load_guide_pod("PyTorchJob"), pods)

    def test_elastic_pytorchjob(self):
        rendezvous = {"PET_RDZV_BACKEND": "c10d", "PET_RDZV_ENDPOINT": "train-worker-0:23456"}
        pods = {f"train-worker-{rank}": {**PET_SIZE, **rendezvous, "PET_NNODES": "2:3"} for rank in (0, 1)}
        self.assert_trains_through_a_crash(load_guide_pod("PyTorchJob"), pods)

    def test_jobset(self):
        pods = {f"train-node-0-{rank}": {"JOB_COMPLETION_INDEX": rank} for rank in (0, 1)}
        self.assert_trains_through_a_crash(load_guide_pod("JobSet"), pods, "train")

    def test_volcano(self):
        common = {"MASTER_ADDR": "train-master-0.train", "MASTER_PORT": 23456, "WORLD_SIZE": 2}
        pods = {name: {**common, "RANK": rank} for rank, name in enumerate(("train-master-0", "train-worker-0"))}
        self.assert_trains_through_a_crash(load_guide_pod("Volcano"), pods, "train")
