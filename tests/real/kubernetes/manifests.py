"""The manifests in deploy/kubernetes, with the changes that a user would make: the image, the GPUs and the size."""

import yaml

from tests.real.kubernetes.cases import INDEX, create_object
from tests.support.repository import DEPLOY, ROOT

TEMPLATES = DEPLOY / "kubernetes"
GUIDE = ROOT / "deploy/README.md"
IMAGE = "lab.invalid/train:1"


def load_objects(name):
    return list(yaml.safe_load_all((TEMPLATES / name).read_text()))


class Manifest:
    """Objects to apply together. The first is a Job or a Deployment."""

    def __init__(self, objects):
        self.objects = objects
        self.spec = self.objects[0]["spec"]
        self.pod = self.spec["template"]["spec"]
        self.container = self.pod["containers"][0]

    def set_user(self, user, **settings):
        self.pod.setdefault("securityContext", {}).update(runAsUser=user, **settings)

    def restrict(self):
        """Meet the restricted security level, with a read-only root and a user that has no name or home."""
        self.set_user(123456, runAsNonRoot=True, seccompProfile={"type": "RuntimeDefault"})
        self.container["securityContext"].update(readOnlyRootFilesystem=True, capabilities={"drop": ["ALL"]})

    def forbid_shared_nodes(self):
        """Give each pod a node of its own, as its request for GPUs would."""
        labels = self.spec["template"]["metadata"]["labels"]
        term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
        self.pod["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}


def adapt_command(command, options=(), *, has_torch=False):
    """Return the command with one CPU rank, and with ``options`` after flodl-tw's others."""
    words = [word.replace("--nproc-per-node=gpu", "--nproc-per-node=1") for word in command]
    end = words.index("--" if "--" in words else "train.py")
    return [*words[:end], *options, *words[end:], *(["--torch"] if has_torch else [])]


def _load_job(name, pods, options, has_torch):
    job = Manifest(load_objects(name))
    job.spec.update(completions=pods, parallelism=pods)
    job.container["image"] = IMAGE
    del job.container["resources"]
    command = [word.replace("--nnodes=2", f"--nnodes={pods}") for word in job.container["command"]]
    job.container["command"] = adapt_command(command, options, has_torch=has_torch)
    return job


def load_launch(*options, pods=2, has_torch=False):
    return _load_job("launch.yaml", pods, options, has_torch)


def load_fragile_launch(*options, pods=2):
    """Return a job that ends at its first failure."""
    job = load_launch("--max-restarts=0", *options, pods=pods)
    job.spec["backoffLimitPerIndex"] = 0
    return job


def load_workers(*options, pods=2, has_torch=False):
    job = _load_job("workers.yaml", pods, ("--nproc=1", *options), has_torch)
    job.container["volumeMounts"].append({"name": "shared", "mountPath": "/shared"})
    job.pod["volumes"].append({"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}})
    return job


def _list_trainer_variables(name, pods):
    """Return the environment that Trainer's torch policy adds to a container without GPUs."""
    values = {"NNODES": pods, "NPROC_PER_NODE": 1, "MASTER_ADDR": f"{name}-node-0-0.{name}", "MASTER_PORT": 29500}
    index = {"fieldRef": {"fieldPath": f"metadata.annotations['{INDEX}']"}}
    variables = [{"name": f"PET_{key}", "value": str(value)} for key, value in values.items()]
    return [*variables, {"name": "PET_NODE_RANK", "valueFrom": index}]


def load_trainjob(pods=2, *, has_torch=False):
    """Return the Job and the Service that Kubeflow Trainer and JobSet create from trainjob.yaml."""
    runtime, trainjob = load_objects("kubeflow/trainjob.yaml")
    assert trainjob["spec"].keys() == {"runtimeRef", "trainer"}, "this function ignores a TrainJob's other fields"
    name = trainjob["metadata"]["name"]
    (replicated_job,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    template = replicated_job["template"]
    labels = {"jobset.sigs.k8s.io/jobset-name": name}
    job_object = create_object(
        "Job", f"{name}-{replicated_job['name']}-0", apiVersion="batch/v1", spec=template["spec"]
    )
    service = {"clusterIP": "None", "selector": labels, "publishNotReadyAddresses": True}
    job = Manifest([job_object, create_object("Service", name, spec=service)])

    # Trainer fills in only the Job with this label, and the container with this name.
    assert template["metadata"]["labels"]["trainer.kubeflow.org/trainjob-ancestor-step"] == "trainer"
    assert job.container["name"] == "node"
    job.spec.update(completions=pods, parallelism=pods)
    job.container["image"] = IMAGE
    job.container["command"] = adapt_command(trainjob["spec"]["trainer"]["command"], has_torch=has_torch)
    if "torch" in runtime["spec"]["mlPolicy"]:
        job.container.setdefault("env", []).extend(_list_trainer_variables(name, pods))

    # JobSet adds its defaults, and gives each pod a DNS name.
    job.spec.setdefault("completionMode", "Indexed")
    job.pod.setdefault("restartPolicy", "OnFailure")
    job.pod["subdomain"] = name
    job.spec["template"].setdefault("metadata", {}).setdefault("labels", {}).update(labels)
    return job


def load_controller(ranks=2):
    controller = Manifest(load_objects("controller.yaml"))
    controller.container["image"] = "lab.invalid/flodl-tw:1"
    controller.container["args"] = [word.replace("=16", f"={ranks}") for word in controller.container["args"]]
    return controller
