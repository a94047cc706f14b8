"""``flodl-tw launch`` side by side with the real torchrun. Only ``make torch`` runs every command line."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from itertools import takewhile

from flodl_tw.cli.main import build_parser
from flodl_tw.launch.arguments import split_arguments
from tests.loopback.agents import BASE
from tests.real.torch.cases import ENVIRON, LONG, Newest
from tests.support.ports import free_port

SCRIPT = """
import os, sys
names = '''RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_NAME ROLE_RANK ROLE_WORLD_SIZE
TORCHELASTIC_RESTART_COUNT TORCHELASTIC_MAX_RESTARTS OMP_NUM_THREADS CUDA_VISIBLE_DEVICES'''.split()
names += ["TORCHELASTIC_RUN_ID"] * ("id" in sys.argv)
for descriptor in (1, 2):
    os.write(descriptor, f"REPORT {[os.getenv(name) for name in names]} {sys.argv[1:]}\\n".encode())
sys.exit("fail" in sys.argv and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""
STORE = """
import json, time, torch.distributed as dist
store = dist.TCPStore("127.0.0.1", 0, 1, True, wait_for_workers=False)
print(json.dumps({"port": store.port}))
time.sleep(120)
"""
STATIC = "--nnodes 2 --master_addr 127.0.0.1 --master_port {port}"
ELASTIC = "--nnodes 1:2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} --rdzv-id 7 --local-addr 127.0.0.1"
SUCCESSES = (
    "{script} --nnodes 5 -m --token x 'a b' '' -- -h",
    "--standalone --nproc_per_node=2 --role trainer {script} --rank=$local_rank",
    "--nnode 1:1 --monitor-interval 0.05 -- {script} -- x",
    "PET_NPROC_PER_NODE=2 PET_MAX_RESTARTS=4 PET_MODULE=1 --max_restarts 2 report",
    "-m report -- x",
    "--no-python sh -c 'echo REPORT $RANK'",
    "--rdzv_backend c10d --rdzv_endpoint localhost:0 --rdzv_id job {script} id",
    "--master-port {port} {script} id",
    "--nproc-per-node 2 -r 0:1,1:2 {script}",
    "--nproc-per-node 2 -r3 --tee 1 --log-dir logs {script}",
    "--nproc-per-node 2 --local-ranks-filter 1 {script}",
    "-t 3 --log-line-prefix-template '<$rank $role_name> ' {script}",
    "CUDA_VISIBLE_DEVICES=5,3 --nproc-per-node 2 --virtual-local-rank {script}",
    "--max-restarts 1 {script} fail",
    f"{STATIC} --node_rank 1 --nproc-per-node 2 {{script}} & {STATIC} --node_rank 0 {{script}}",
    f"{ELASTIC} {{script}} id & {ELASTIC} {{script}} id",
)
FAILURES = ("{script} fail", "--no-python -m report", "--nnodes 2:1 {script}")


def parse_node(line: str) -> tuple[list[str], dict[str, str]]:
    words = shlex.split(line)
    environ = dict(word.split("=") for word in takewhile(lambda word: word[:1].isupper(), words))
    return words[len(environ) :], environ


def list_reports(outputs: list[str]) -> list[str]:
    return sorted(line for output in outputs for line in output.splitlines() if "REPORT" in line)


class SideBySideTests(Newest):
    def test_flags_variables_output_and_results_match(self) -> None:
        directory = self.create_temp_dir()
        script = directory / "report.py"
        script.write_text(SCRIPT)
        base = {"PYTHONPATH": str(directory), "TMPDIR": str(directory), "PYTHON_EXEC": self.python}

        def parse_job(line: str) -> list[tuple[list[str], dict[str, str]]]:
            nodes = map(parse_node, line.format(script=script, port=free_port()).split(" & "))
            return [(argv, base | environ) for argv, environ in nodes]

        lines = (*SUCCESSES, *FAILURES)[:: 1 if os.environ.get("ALL_TORCHRUN_LINES") else 4]
        jobs = [[(*node, f"{n}-{index}") for index, node in enumerate(parse_job(line))] for n, line in enumerate(lines)]
        output = subprocess.check_output(
            self.program("fork_torchrun.py"),
            input="\n".join(map(json.dumps, jobs)).encode(),
            env={**BASE, "PYTHONPATH": ENVIRON["PYTHONPATH"]},
            cwd=directory,
            timeout=LONG,
        )
        flags, *results = map(json.loads, output.splitlines())
        parser = build_parser("launch")
        for flag in flags.keys() - {"-h", "--help"}:
            own, _ = split_arguments([flag, *["1"] * flags[flag], "train.py"])
            self.assertEqual(parser.parse_args(["launch", *own]).script, "train.py")
        for number, (line, result) in enumerate(zip(lines, results, strict=True)):
            with self.subTest(line):
                out, err = ([path.read_text() for path in directory.glob(f"{number}-*.{fd}")] for fd in (1, 2))
                self.assertEqual(all(result), line in SUCCESSES, err)
                nodes = [self.command("launch", *argv, environ=environ) for argv, environ in parse_job(line)]
                self.assertEqual([node.wait() == 0 for node in nodes], result, nodes[0].err)
                printed = "".join(node.out.decode() for node in nodes)
                self.assertCountEqual(printed.splitlines(), "".join(out).splitlines())
                # The launcher's own messages quote the stderr of a failed rank.
                reports = [text for text in list_reports([node.err for node in nodes]) if "flodl-tw" not in text]
                self.assertEqual(reports, list_reports(err))


class ConsoleTests(Newest):
    def test_healthy_job_with_warm_restarts_prints_only_its_dashboard_and_id(self) -> None:
        home = self.create_temp_dir()
        (home / "train.py").write_text("import torch")
        environ = {"LOGLEVEL": "", "HOME": str(home), "PYTHON_EXEC": self.python}
        node = self.command("launch", "--warm-restart", "--max-restarts=1", str(home / "train.py"), environ=environ)
        self.assertEqual(node.wait(LONG), 0)
        # Python 3.10 cannot fork ranks, which is a warning.
        self.assertEqual(len(node.lines("flodl-tw: ")) - len(node.lines("needs CPython")), 2, node.err)


class OccupiedEndpointTests(Newest):
    def test_torchs_store_at_the_endpoint_is_named(self) -> None:
        script = self.create_temp_dir() / "store.py"
        script.write_text(STORE)
        holder = self.run_world("-n", "1", program=self.program(script))
        holder.wait_for_output(b"}", LONG)
        endpoint = f"127.0.0.1:{self.read_reports(holder)[0]['port']}"
        node = self.command("launch", "--rdzv-endpoint", endpoint, str(script))
        self.assertEqual(node.wait(), 1)
        self.assertIn("is a PyTorch store", node.err)
