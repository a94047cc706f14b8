"""Check the options, ports and names in the deployment templates."""

from __future__ import annotations

import re
import shlex
import unittest
from collections.abc import Iterator
from functools import cache
from typing import Any

import yaml

from flodl_tw.cli.main import build_parser
from flodl_tw.core.addresses import DEFAULT_PORT
from flodl_tw.launch.arguments import split_arguments
from flodl_tw.settings import ControllerSettings
from flodl_tw.tap import Options
from flodl_tw.web.resource import ENDPOINTS
from tests.support.repository import DEPLOY

FILES = [path for path in DEPLOY.rglob("*") if path.is_file() and path.suffix != ".md"]
CONTROLLER = "twistd -n --pidfile= flodl-controller"
COMMAND = re.compile(rf"({CONTROLLER}|flodl-tw (?:join|launch)) (.*?)(?= -- | [&|>]|$)", re.MULTILINE)


@cache
def documents() -> list[dict[str, Any]]:
    """Return the objects in the Kubernetes manifests."""
    return [each for path in sorted(DEPLOY.glob("kubernetes/*.yaml")) for each in yaml.safe_load_all(path.read_text())]


def load_objects(name: str) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((DEPLOY / "kubernetes" / name).read_text()))


def omit(mapping: dict[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in mapping.items() if key not in keys}


def pods() -> Iterator[dict[str, Any]]:
    """Yield the pod templates."""
    yield from (each["spec"]["template"] for each in documents() if "template" in each["spec"])


def commands() -> Iterator[tuple[str, list[str]]]:
    """Yield each flodl-tw command and its arguments, with shell expansions replaced by 7."""
    texts = [path.read_text() for path in FILES if path.suffix != ".yaml"]
    for pod in pods():
        (container,) = pod["spec"]["containers"]
        texts.append(shlex.join([*container.get("command", CONTROLLER.split()), *container.get("args", ())]))
    _, trainjob = load_objects("kubeflow/trainjob.yaml")
    texts.append(shlex.join(trainjob["spec"]["trainer"]["command"]))
    for text in texts:
        for found in COMMAND.finditer(re.sub(r"^ *#.*\n", "", text.replace("\\\n", ""), flags=re.MULTILINE)):
            yield found[1], shlex.split(re.sub(r"\$(\w+|\{[^}]*\}|\([^)]*\))", "7", found[2]))


class DeploymentTests(unittest.TestCase):
    def test_commands_parse(self) -> None:
        count = {"flodl-controller": 0, "join": 0, "launch": 0}
        for command, argv in commands():
            with self.subTest(command=command, argv=argv):
                name = command.split()[-1]
                count[name] += 1
                if name == "flodl-controller":
                    options = Options()
                    options.parseOptions(argv)
                    self.assertIsNotNone(options.pop("token-file"))
                    ControllerSettings.from_options(options)
                else:
                    own_args = split_arguments(argv)[0] if name == "launch" else argv
                    build_parser(name).parse_args([name, *own_args])
        self.assertEqual(count, {"flodl-controller": 3, "join": 2, "launch": 2})

    def test_launch_job_finds_its_first_pod(self) -> None:
        job, service, _ = load_objects("launch.yaml")
        pod = job["spec"]["template"]["spec"]
        command = pod["containers"][0]["command"]
        self.assertEqual(pod["subdomain"], service["metadata"]["name"])
        self.assertIn(f"--rdzv-endpoint={job['metadata']['name']}-0.{pod['subdomain']}:{DEFAULT_PORT}", command)
        for key in ("completions", "parallelism"):
            self.assertIn(f"--nnodes={job['spec'][key]}", command)

    def test_jobs_count_the_failures_of_each_pod(self) -> None:
        jobs = [each["spec"] for each in documents() if each["kind"] == "Job"]
        self.assertEqual(len(jobs), 2)
        for job in jobs:
            self.assertNotIn("backoffLimit", job)
            self.assertGreater(job["backoffLimitPerIndex"], 0)
            # Otherwise, the other pods would keep waiting for a host that Kubernetes has given up on.
            self.assertEqual(job["maxFailedIndexes"], 0)

    def test_launch_job_keeps_its_reports_private_on_a_volume(self) -> None:
        job, *_ = load_objects("launch.yaml")
        pod = job["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        (volume,) = (each["name"] for each in pod["volumes"] if "persistentVolumeClaim" in each)
        (path,) = (each["mountPath"] for each in container["volumeMounts"] if each["name"] == volume)
        self.assertIn(f"--state-dir={path}/flodl-tw", container["command"])
        self.assertEqual(pod["securityContext"]["fsGroupChangePolicy"], "OnRootMismatch")

    def test_trainjob_follows_the_runtime_that_it_names(self) -> None:
        runtime, trainjob = load_objects("kubeflow/trainjob.yaml")
        self.assertEqual(trainjob["spec"]["runtimeRef"], {"name": runtime["metadata"]["name"], "kind": runtime["kind"]})

    def test_training_runtime_has_the_settings_of_the_launch_job(self) -> None:
        """The omitted fields come from the TrainJob or the operators."""
        launch, *_ = load_objects("launch.yaml")
        pod = omit(launch["spec"]["template"]["spec"], "subdomain")
        (container,) = pod["containers"]
        pod["containers"] = [{**omit(container, "image", "command", "resources"), "name": "node"}]
        expected = {**omit(launch["spec"], "completionMode", "completions", "parallelism"), "template": {"spec": pod}}
        runtime, _ = load_objects("kubeflow/trainjob.yaml")
        (job,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
        self.maxDiff = None
        self.assertEqual(job["template"]["spec"], expected)

    def test_trainjob_has_the_options_of_the_launch_job(self) -> None:
        launch, *_ = load_objects("launch.yaml")
        (container,) = launch["spec"]["template"]["spec"]["containers"]
        # Trainer's PET_* variables replace these options.
        expected = [word for word in container["command"] if not word.startswith(("--nnodes", "--nproc", "--rdzv"))]
        _, trainjob = load_objects("kubeflow/trainjob.yaml")
        self.assertEqual(trainjob["spec"]["trainer"]["command"], expected)

    def test_files_use_default_port(self) -> None:
        named = {int(port) for path in FILES for port in re.findall(r"\b29\d\d\d\b", path.read_text())}
        self.assertEqual(named, {DEFAULT_PORT})

    def test_probes_use_existing_routes_and_ports(self) -> None:
        (container,) = next(pods())["spec"]["containers"]
        names = {port["name"]: port["containerPort"] for port in container["ports"]}
        self.assertEqual(names, {"flodl": DEFAULT_PORT})
        for kind in ("livenessProbe", "readinessProbe"):
            probe = container[kind]["httpGet"]
            self.assertIn(f"GET {probe['path']}", ENDPOINTS)
            self.assertIn(probe["port"], names)

    def test_selectors_find_pods_and_mounts_find_volumes(self) -> None:
        labels = [pod["metadata"]["labels"] for pod in pods()]
        for each in documents():
            selector = each["spec"].get("podSelector") or each["spec"].get("selector")
            if selector is not None:
                self.assertIn(selector.get("matchLabels", selector), labels)
        for pod in pods():
            (container,) = pod["spec"]["containers"]
            volumes = {volume["name"] for volume in pod["spec"]["volumes"]}
            self.assertEqual({mount["name"] for mount in container["volumeMounts"]}, volumes)
