"""The settings that ``launch`` derives from torchrun's options and Slurm's variables."""

from __future__ import annotations

import os
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from flodl_tw.agent.console import Console
from flodl_tw.agent.evidence.memory import Memory
from flodl_tw.agent.gpu.devices import Gpu, Inventory
from flodl_tw.agent.gpu.numa import find_local_cpus
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.cli.main import build_parser
from flodl_tw.config.command_options import LOG_DIR, NODE_RANK, STOP_GRACE
from flodl_tw.config.launch_options import NPROC_PER_NODE
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.agent_settings import allow_reordering, read_options
from flodl_tw.launch.arguments import describe_unused, split_arguments
from flodl_tw.launch.job import build_launch_settings, build_run_settings
from flodl_tw.launch.ranks import choose_devices
from flodl_tw.launch.rendezvous import Rendezvous, read_rendezvous

SRUN = {
    **dict.fromkeys(("SLURM_STEP_NUM_TASKS", "SLURM_STEP_NUM_NODES", "SLURM_GPUS_ON_NODE"), "4"),
    "SLURM_STEP_NODELIST": "rack[1,3]-gpu[08-09],other",
    "SLURM_JOB_ID": "51234",
    "SLURM_STEP_ID": "0",
    "SLURM_PROCID": "2",
}


class OptionTests(unittest.TestCase):
    def setUp(self):
        # The tests themselves may run under srun.
        self.is_step_hidden = self.enterContext(patch("flodl_tw.launch.slurm.is_step_hidden", return_value=False))

    def read(self, line: str, **environ: str) -> Rendezvous:
        own, _ = split_arguments([*line.split(), "train.py"])
        args = vars(build_parser("launch").parse_args(["launch", *own]))
        self.options, _ = read_options(
            {name.replace("_", "-"): value for name, value in args.items()}, environ, Console({})
        )
        self.warnings = list(describe_unused(self.options))
        return read_rendezvous(self.options, self.warnings.append)

    def test_new_option_does_not_make_a_released_abbreviation_ambiguous(self):
        self.assertEqual(split_arguments(["--e", "null", "train.py"])[0][0], "--event-log-handler=null")

    def test_invalid_choice_of_store_names_its_variable(self):
        with self.assertRaisesRegex(SettingError, "^FLODL_TW_MASTER_ADDR"):
            self.read("", FLODL_TW_MASTER_ADDR="rank1")

    def read_outage_secs(self, line: str, **environ: str) -> int:
        job = self.read(line, **environ)
        return build_launch_settings(self.options, job, None).run.outage_secs

    def test_outage_timeout_is_passed_to_the_controller(self):
        for line, environ, secs in (
            ("", {}, 300),
            ("--outage-timeout 10m", {}, 600),
            ("--outage_timeout=0", {}, 0),
            ("", {"FLODL_TW_OUTAGE_TIMEOUT": "90"}, 90),
            ("--outage-timeout 30", {"FLODL_TW_OUTAGE_TIMEOUT": "90"}, 30),
            ("--outage-timeout 100", {"FLODL_NET_TIMEOUT_SCALE": "0.5"}, 50),
        ):
            with self.subTest(line=line, environ=environ):
                self.assertEqual((self.read_outage_secs(line, **environ), self.warnings), (secs, []))

    def test_short_outage_timeout_is_refused(self):
        with self.assertRaisesRegex(SettingError, "^--outage-timeout .*at least 25 s"):
            self.read_outage_secs("--outage-timeout 24")
        with self.assertRaisesRegex(SettingError, "^FLODL_TW_OUTAGE_TIMEOUT.*at least 25 s"):
            self.read_outage_secs("", FLODL_TW_OUTAGE_TIMEOUT="24")

    def test_name_of_the_endpoint_is_passed_to_the_controller(self):
        job = self.read("--nnodes 2 --rdzv-endpoint head")
        self.assertEqual(build_launch_settings(self.options, job, None).own_names, ("head",))

    def test_srun_describes_the_whole_job(self) -> None:
        job = self.read("", **SRUN)
        self.assertEqual((job.endpoint, job.nnodes, job.run_id), (("rack1-gpu08", 21234), (4, 4), "51234.0"))
        self.assertEqual((self.options[NODE_RANK], self.options[NPROC_PER_NODE]), (2, "gpu"))

    def test_only_a_task_id_may_be_reordered(self):
        for line, environ, fields, expected in (
            ("", SRUN, {}, True),
            ("--rdzv-endpoint head", SRUN, {}, True),
            ("--node-rank 2", SRUN, {}, False),
            ("", SRUN | {"PET_NODE_RANK": "2"}, {}, False),
            ("", SRUN | {"FLODL_TW_NODE_RANK": "2"}, {}, False),
            ("", SRUN, {"own_store": True}, False),
            ("", SRUN, {"has_store_tls": True}, False),
            ("--nnodes 4", {}, {}, False),
        ):
            self.read(line, **environ)
            settings = allow_reordering(self.options, AgentSettings(("head", 1), "a", ("true",), node_rank=2, **fields))
            sent = replace(settings, host="renamed").join_options
            self.assertEqual((sent.node_rank, sent.is_node_rank_movable), (2, expected), (line, environ, fields))

    def test_first_node_starts_the_controller_wherever_task_0_is(self):
        for line, node, task, local_task, expected in (
            ("", "0", "0", "0", True),
            ("", "0", "2", "0", True),
            ("", "0", "3", "1", None),
            ("", "1", "0", "0", None),
            ("--node-rank 0", "1", "2", "0", True),
            ("--master-addr head", "1", "0", "0", True),
        ):
            environ = SRUN | {"SLURM_NODEID": node, "SLURM_PROCID": task, "SLURM_LOCALID": local_task}
            self.assertIs(self.read(line, **environ).is_host, expected, (line, node, task))

    def test_explicit_values_override_slurm(self) -> None:
        job = self.read("--rdzv_endpoint head", PET_NNODES="2:8", **SRUN)
        self.assertEqual((job.endpoint, job.nnodes, self.options[NODE_RANK]), (("head", 29400), (2, 8), None))
        self.assertIsNone(self.read("--standalone", **SRUN).endpoint)

    def test_step_ignores_an_inherited_pty_port(self) -> None:
        self.assertEqual(self.read("", SLURM_PTY_PORT="1", **SRUN).nnodes, (4, 4))

    def test_step_is_the_whole_job_unless_other_steps_can_join(self):
        for line, count in (
            ("", 4),
            ("--nnodes 2:8", 4),
            ("--nnodes 3 --master-addr a", 4),
            ("--nnodes 2:8 --master-addr a", 0),
            ("--nnodes 1", 0),
        ):
            self.assertEqual((self.read(line, **SRUN).launchers, self.warnings), (count, []), line)
        with self.assertRaisesRegex(SettingError, "srun started only 4 tasks"):
            self.read("--nnodes 5", **SRUN)

    def test_launchers_that_do_not_match_the_allocation_get_a_warning(self):
        first = SRUN | {"SLURM_PROCID": "0"}
        for line, environ, text in (
            ("", {}, "Use srun"),
            ("--nnodes 4", first | {"SLURM_STEP_NUM_TASKS": "8"}, "only 4 of 8"),
            ("--nnodes 5 --master-addr a", first, "srun started 4"),
        ):
            self.read(line, SLURM_JOB_NUM_NODES="4", **environ)
            (warning,) = self.warnings
            self.assertIn(text, warning)

    def test_hidden_step_is_refused(self):
        self.is_step_hidden.return_value = True
        for line in ("", "--nproc-per-node 8"):
            with self.assertRaisesRegex(SettingError, "--cleanenv.*--standalone"):
                self.read(line)

    def test_hidden_step_is_accepted_if_an_option_counts_the_nodes(self):
        self.is_step_hidden.return_value = True
        for line, environ in (("--standalone", {}), ("--nnodes 1", {}), ("--master-addr a", {"PET_NNODES": "2"})):
            self.read(line, **environ)
            self.assertEqual(self.warnings, [], line)

    def test_tasks_divide_gpus_that_they_all_see(self):
        step = SRUN | {"SLURM_STEP_NUM_TASKS": "9", "SLURM_STEP_TASKS_PER_NODE": "3(x2),2,1", "SLURM_LOCALID": "1"}
        for line, node, mask, share in (
            ("", "1", "4,5,6,7", "5"),
            ("--nproc-per-node gpu", "2", "4,5,6,7", "6,7"),
            ("", "3", "4,5,6,7", "4,5,6,7"),
            ("", "2", "6,7", "6,7"),
            ("--devices 4", "2", "4,5,6,7", "4,5,6,7"),
            ("--standalone", "2", "4,5,6,7", "4,5,6,7"),
        ):
            self.read(line, SLURM_NODEID=node, CUDA_VISIBLE_DEVICES=mask, **step)
            self.assertEqual(self.options.environ["CUDA_VISIBLE_DEVICES"], share, (line, node))
        with self.assertRaisesRegex(SettingError, "--ntasks-per-node 1"):
            self.read("--nproc-per-node 4", CUDA_VISIBLE_DEVICES="4,5,6,7", **step)

    def test_static_rendezvous_outside_slurm_needs_distinct_node_ranks(self):
        jobs = self.read("--nnodes 2"), self.read("--nnodes 2 --rdzv-backend c10d"), self.read("", **SRUN)
        self.assertEqual([job.can_drop_node_rank for job in jobs], [False, True, True])

    def test_each_unused_setting_gets_one_line(self) -> None:
        self.read("--start_method fork --rdzv-conf read_timeout=5", TORCHELASTIC_ENABLE_FILE_TIMER="1", PET_X="1")
        names = [line.split()[0] for line in self.warnings]
        self.assertEqual(names, ["--start-method", "TORCHELASTIC_ENABLE_FILE_TIMER", "PET_X", "--rdzv-conf"])

    def test_hang_timeout_without_the_probe_gets_a_warning(self) -> None:
        self.read("--hang-timeout 5 --no-probe")
        (warning,) = self.warnings
        self.assertRegex(warning, "--hang-timeout.*--no-probe")

    def test_invalid_options_are_named(self) -> None:
        for line in (
            "--node-rank 1 --master-port 9",
            "--nnodes 2 --standalone",
            "--rdzv x",
            "--rdzv-conf token_file=x",
            "--token x",
        ):
            self.assertRaisesRegex(SettingError, line.split()[0], self.read, line)

    def test_wildcard_address_is_this_machine(self) -> None:
        for line in ("--master-addr 0.0.0.0 --master-port 9", "--rdzv-endpoint [::]:9", "--rdzv-endpoint 0:9"):
            self.assertEqual(self.read(f"--nnodes 2 {line}").endpoint, ("127.0.0.1", 9), line)

    def test_single_node_with_a_token_keeps_its_wildcard(self) -> None:
        self.assertEqual(self.read("--rdzv-endpoint 0.0.0.0:9 --token-file t").endpoint, ("0.0.0.0", 9))
        self.assertEqual(self.read("--rdzv-endpoint 0.0.0.0:9").endpoint, ("127.0.0.1", 9))

    def test_ipv6_endpoint_needs_brackets_only_if_it_is_ambiguous(self) -> None:
        for text, endpoint in (("fd00::1:29500", ("fd00::1", 29500)), ("fd00::1:80", ("fd00::1:80", 29400))):
            self.assertEqual(self.read(f"--rdzv-endpoint {text}").endpoint, endpoint)

    def test_elastic_job_that_no_other_node_can_find_has_one_node(self) -> None:
        for line in ("--standalone", "--rdzv-backend c10d --rdzv-endpoint localhost:0"):
            job = self.read(f"--nnodes 1:4 {line}")
            self.assertEqual((job.endpoint, job.nnodes), (None, (1, 1)))
            self.assertRaises(SettingError, self.read, f"--nnodes 2:4 {line}")

    def test_file_store_works_for_one_node(self) -> None:
        line = "--rdzv-backend c10d --rdzv-endpoint /shared/store --rdzv-conf store_type=File"
        self.assertIsNone(self.read(line).endpoint)
        self.assertRaisesRegex(SettingError, "through a file", self.read, f"--nnodes 2 {line}")

    def test_file_store_does_not_override_an_address(self) -> None:
        for line in ("--rdzv-endpoint a:29400", "--nnodes 2 --rdzv-endpoint a:29400", "--nnodes 2 --rdzv-endpoint a"):
            job = self.read(f"--rdzv-backend c10d --rdzv-conf store_type=file {line}")
            self.assertEqual(job.endpoint, ("a", 29400), line)

    def test_node_rank_is_ignored_where_torchrun_ignores_it(self) -> None:
        for line in ("", "--standalone", "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint a"):
            self.assertTrue(self.read(f"--node-rank 2 {line}").ignores_node_rank)
            self.assertIn("--node-rank 2 has no effect", self.warnings[0])

    def test_placeholders_in_variables_are_unset(self) -> None:
        self.read("", PET_NODE_RANK="-1", PET_LOG_DIR=os.devnull)
        self.assertEqual((self.options[NODE_RANK], self.options[LOG_DIR]), (None, None))

    def test_timeout_cannot_shorten_the_wait_of_a_backend_that_ignores_it(self) -> None:
        for backend, conf, secs, is_ignored in (
            ("static", "timeout=5", 5, False),
            ("c10d", "timeout=5", 600, True),
            ("c10d", "timeout=-1", 600, True),
            ("etcd-v2", "timeout=5", 600, True),
            ("c10d", "timeout=900", 900, False),
            ("c10d", "timeout=900,join_timeout=5", 5, False),
            ("c10d", "join_timeout=9999999999,last_call_timeout=9999999999", 366 * 86400, False),
        ):
            job = self.read(f"--nnodes 2 --rdzv-endpoint a --rdzv-backend {backend} --rdzv-conf {conf}")
            self.assertEqual(build_launch_settings(self.options, job, None).run.window.cap_secs, secs, conf)
            self.assertEqual("Use join_timeout" in "".join(self.warnings), is_ignored, conf)

    def test_only_several_nodes_need_an_address(self) -> None:
        lines = ("--nnodes 2", "", "--nnodes 2 --master-addr a", "--nnodes 2 --rdzv-endpoint a")
        self.assertEqual([self.read(line).lacks_address for line in lines], [True, False, False, False])

    def test_rendezvous_settings_may_be_quoted(self) -> None:
        for conf in ("'join_timeout=5,last_call_timeout=2,timeout=5'", "join_timeout='5',last_call_timeout=\"2.0\""):
            job = self.read(f"--rdzv-conf={conf}")
            self.assertEqual((job.join_secs, job.last_call_secs, self.warnings), (5, 2, []))

    def test_single_node_jobs_in_one_step_get_a_warning(self) -> None:
        self.read("--nnodes 1", **{**SRUN, "SLURM_PROCID": "0"})
        self.assertRegex(self.warnings[0], "each of the 4 tasks runs its own job")

    def test_invalid_endpoint_is_shown_once(self) -> None:
        with self.assertRaisesRegex(SettingError, "^--rdzv-endpoint") as caught:
            self.read("--rdzv-endpoint head:x")
        self.assertEqual(str(caught.exception).count("head:x"), 1)

    def test_shared_options_reach_the_controller(self) -> None:
        job = self.read("--rank_multiple 2 --rdzv-conf join_timeout=9 --shutdown-timeout 7", PET_MAX_RESTARTS="3")
        run = build_launch_settings(self.options, job, None).run
        self.assertEqual((run.rounds.rank_multiple, run.rounds.max_restarts, run.window.cap_secs), (2, 3, 9))
        self.assertEqual(self.options[STOP_GRACE], 7)

    def test_node_list_is_shown_only_if_the_step_has_all_nodes(self) -> None:
        for line, node_list in (("", SRUN["SLURM_STEP_NODELIST"]), ("--nnodes 8 --rdzv-endpoint head:1", "")):
            job = self.read(line, **SRUN)
            self.assertEqual(build_launch_settings(self.options, job, None).run.node_list, node_list)

    def test_exit_barrier_timeout_is_ignored_with_a_warning(self) -> None:
        warning = "{} has no effect. The controller waits for the last node without a time limit."
        for line in ("--exit-barrier-timeout 900", "--exit_barrier_timeout=0.5", "--exit 9"):
            self.read(line)
            self.assertEqual(self.warnings, [warning.format("--exit-barrier-timeout")])
        for name in ("PET_EXIT_BARRIER_TIMEOUT", "TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT"):
            self.read("", **{name: "900"})
            self.assertEqual(self.warnings, [warning.format(name)])

    def test_store_limits_grow_with_memory_unless_they_are_set(self) -> None:
        for gib, line, expected in (
            (1, "", (256 << 20, 1_000_000)),
            (64, "", (8 << 30, 32_000_000)),
            (32_768, "", (256 << 30, 1_024_000_000)),
            (64, "--store-max-bytes 1M", (1 << 20, 32_000_000)),
            (64, "--store-max-keys 5", (8 << 30, 5)),
        ):
            job = self.read(line)
            with patch.object(Memory, "read_capacity", return_value=gib << 30):
                for settings in (build_launch_settings(self.options, job, None), build_run_settings(self.options, 1)):
                    self.assertEqual((settings.run.store.total_bytes, settings.run.store.total_keys), expected)

    def test_memory_is_the_least_of_the_machine_and_its_cgroups(self) -> None:
        for cgroup, files, expected in (
            ("", {}, 4096),
            ("0::/job/step", {"job/memory.max": "1000", "job/step/memory.max": "max"}, 1000),
            ("0::/job", {"job/memory.max": "5000"}, 4096),
            ("4:memory:/docker/1", {"memory/memory.limit_in_bytes": "2000"}, 2000),
        ):
            paths = {"proc/self/cgroup": cgroup} | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
            with tempfile.TemporaryDirectory() as root, patch("os.sysconf", return_value=64):
                for name, text in paths.items():
                    Path(root, name).parent.mkdir(parents=True, exist_ok=True)
                    Path(root, name).write_text(text)
                self.assertEqual(Memory(Path(root)).read_capacity(), expected, files)

    def test_device_keywords(self) -> None:
        cpus = min(256, len(os.sched_getaffinity(0)))
        for keyword, count, expected in (("gpu", 3, 3), ("auto", 3, 3), ("cpu", 3, cpus), ("auto", 0, cpus)):
            self.read(f"--nproc-per-node {keyword}")
            with (
                patch("flodl_tw.launch.ranks.GpuProbe") as probe,
                patch("flodl_tw.launch.ranks.query_device_count", return_value=(0, "")),
            ):
                probe().inventory.return_value = Inventory(
                    "NVIDIA", tuple(Gpu(n, "", "H100", "") for n in range(count))
                )
                self.assertEqual(len(choose_devices(self.options, self.warnings.append).devices), expected)

    def test_too_few_gpus_are_reported_under_the_option_of_launch(self):
        self.read("--nproc-per-node 2 --devices 0")
        with patch("flodl_tw.launch.ranks.GpuProbe") as probe:
            probe().inventory.return_value = Inventory("NVIDIA", (Gpu(0, "", "H100", ""),))
            with self.assertRaisesRegex(SettingError, "^--nproc-per-node 2: each rank needs a GPU"):
                choose_devices(self.options, self.warnings.append)

    def test_numa_cpus_are_limited_to_the_usable_ones(self) -> None:
        with tempfile.TemporaryDirectory() as root, patch("flodl_tw.agent.gpu.numa.Tool") as tool:
            tool().read_output.return_value = "0, GPU-a, 00000000:3B:00.0\n1, GPU-b, [N/A]"
            Path(root, "0000:3b:00.0").mkdir()
            Path(root, "0000:3b:00.0", "local_cpulist").write_text("0-3,8\n")
            with patch("os.sched_getaffinity", return_value={3, 4, 8}):
                self.assertEqual(find_local_cpus({}, Path(root)), {"0": {3, 8}, "GPU-a": {3, 8}})
