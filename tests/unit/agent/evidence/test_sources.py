"""The sources that read files, on copies of /proc, /sys and the kernel log."""

import os
import threading
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.evidence import disks, infiniband, kernel_log, links
from flodl_tw.agent.evidence.disks import Disks, Space
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.evidence.kernel_log import KernelEvent, KernelLog, parse_record
from flodl_tw.agent.evidence.memory import Memory
from flodl_tw.agent.gpu.visibility import RankGpus
from flodl_tw.core.wire.host_changes import LIMIT_NOT_REACHED, PARENT_LIMIT, Change
from flodl_tw.core.wire.host_changes import ChangeKind as Kind
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.net.interfaces import Interface

JOB = LocalJob(RankGpus(None, (), False), {"GLOO_SOCKET_IFNAME": "data0"}, has_peers=True)
GLOO_ERROR = {0: RankError("RuntimeError", "[gloo/transport/tcp/pair.cc:534] Connection closed by peer")}
CONNECT_ERROR = {0: RankError("RuntimeError", "Gloo connectFullMesh failed")}
NCCL_ERROR = {0: RankError("DistBackendError", "NCCL error: remote process exited")}


class FileTestCase(SynchronousTestCase):
    def setUp(self):
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)

    def write(self, files):
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(f"{text}\n")

    def compare(self, source, files, job=JOB):
        before = source.read(job)
        self.write(files)
        return list(source.find_changes(before, job))


class MemoryTests(FileTestCase):
    def test_cgroup_v2_takes_the_limit_and_peak_from_an_ancestor(self):
        job, events = "sys/fs/cgroup/job", "sys/fs/cgroup/job/step/memory.events"
        self.write({"proc/self/cgroup": "0::/job/step", events: "oom 9\noom_kill 1\noom_group_kill 0"})
        self.write({f"{job}/step/memory.max": "max", f"{job}/memory.max": 4096, f"{job}/memory.peak": 4000})
        self.assertEqual(self.compare(Memory(self.root), {}), [])
        found = self.compare(Memory(self.root), {events: "oom 9\noom_kill 3"})
        self.assertEqual(found, [Change(Kind.OOM_KILL, PARENT_LIMIT, 2, 4000, 4096)])

    def test_cgroup_v2_shows_whether_its_limit_caused_the_kill(self):
        group = "sys/fs/cgroup/job/memory"
        for hits, subject, peak in ((0, LIMIT_NOT_REACHED, 0), (1, "", 4096)):
            self.write({"proc/self/cgroup": "0::/job", f"{group}.events": "oom 0\noom_kill 0", f"{group}.max": 4096})
            found = self.compare(Memory(self.root), {f"{group}.events": f"max 9\noom {hits}\noom_kill 1"})
            self.assertEqual(found, [Change(Kind.OOM_KILL, subject, 1, peak, 4096)])

    def test_cgroup_v1_shows_which_limit_was_reached_in_the_round(self):
        job, step = "sys/fs/cgroup/memory/job/memory", "sys/fs/cgroup/memory/job/step/memory"
        for hits, subject in (
            ({}, LIMIT_NOT_REACHED),
            ({f"{step}.failcnt": 4}, ""),
            ({f"{job}.failcnt": 4}, PARENT_LIMIT),
        ):
            for group in (job, step):
                self.write({f"{group}.limit_in_bytes": 8, f"{group}.failcnt": 3, f"{group}.max_usage_in_bytes": 8})
            self.write({"proc/self/cgroup": "4:memory:/job/step", f"{step}.oom_control": "oom_kill 0"})
            found = self.compare(Memory(self.root), {f"{step}.oom_control": "oom_kill 1", **hits})
            self.assertEqual(found, [Change(Kind.OOM_KILL, subject, 1, 8, 8)])

    def test_container_cannot_rule_out_the_limit_of_its_pod(self):
        group = "sys/fs/cgroup/memory"
        self.write({"proc/self/cgroup": "0::/", f"{group}.events": "oom 0\noom_kill 0"})
        self.write({f"{group}.max": 4096, f"{group}.peak": 4090})
        found = self.compare(Memory(self.root), {f"{group}.events": "oom 0\noom_kill 1"})
        self.assertEqual(found, [Change(Kind.OOM_KILL, "", 1, 4090, 4096)])

    def test_cgroup_v1_in_a_container_without_a_limit(self):
        group = "sys/fs/cgroup/memory/memory"
        self.write({"proc/self/cgroup": "4:memory:/docker/1\n0::/", f"{group}.max_usage_in_bytes": 7})
        self.write({f"{group}.oom_control": "oom_kill_disable 0\noom_kill 0"})
        self.write({f"{group}.limit_in_bytes": 9223372036854771712})
        found = self.compare(Memory(self.root), {f"{group}.oom_control": "oom_kill_disable 0\noom_kill 1"})
        self.assertEqual(found, [Change(Kind.OOM_KILL, "", 1, 7)])

    def test_machine_counter_may_be_unrelated(self):
        self.write({"proc/vmstat": "oom_kill 5"})
        found = self.compare(Memory(self.root), {"proc/vmstat": "oom_kill 6"})
        self.assertEqual(found, [Change(Kind.OOM_KILL, "", 1, may_be_unrelated=True)])

    def test_missing_or_odd_files_show_nothing(self):
        self.assertEqual(self.compare(Memory(self.root), {"proc/vmstat": "oom_kill 6"}), [])
        self.assertEqual(self.compare(Memory(self.root), {"proc/vmstat": "oom_kill x", "proc/self/cgroup": ":"}), [])


ROOMY = Space(4096, 1 << 30, 1 << 20, 1 << 20, 100, 50)
FULL = ROOMY._replace(free_blocks=0, available_blocks=0)


class DiskTests(FileTestCase):
    def setUp(self):
        super().setUp()
        self.disks, self.spaces = Disks(self.root), {}
        self.patch(disks, "read_space", lambda path, fs_type: self.spaces.get(path, ROOMY))
        self.mount("0:1 / /data rw - ext4 /dev/a rw")

    def mount(self, *lines):
        self.write({"proc/self/mountinfo": "\n".join(f"1 1 {line}" for line in lines)})

    def check(self, space):
        self.spaces["/data"] = space
        return [(change.kind, change.may_be_unrelated) for change in self.disks.find_changes(None, JOB)]

    def test_only_writable_real_mounts_are_read_once_each(self):
        self.mount(
            r"0:1 / /my\040data rw,relatime shared:1 - nfs4 a:/b rw,vers=4",
            "0:1 /x /mnt/another/view rw - nfs4 a:/b rw",
            "0:2 / /snap ro - squashfs /dev/loop0 ro",
            "0:3 / /net rw - autofs systemd-1 rw",
            "0:4 / /etc/hosts rw - ext4 /dev/a rw",
            "0:5 / /covered rw - tmpfs none rw",
            "0:6 / /covered ro - tmpfs none rw",
            "0:7 / /dev/shm rw - tmpfs  rw",
            "odd",
        )
        self.patch(disks, "read_space", lambda path, fs_type: FULL)
        self.assertEqual([change.subject for change in self.disks.read(JOB)], ["/my data", "/dev/shm"])

    def test_disk_that_was_full_from_the_start_may_be_unrelated(self):
        found = [self.check(space) for space in (FULL, FULL, ROOMY, FULL, FULL)]
        old, new = [(Kind.DISK_FULL, True)], [(Kind.DISK_FULL, False)]
        self.assertEqual(found, [old, old, [], new, new])

    def test_nearly_full_disk_and_inodes(self):
        self.check(ROOMY)
        self.assertEqual(self.check(FULL._replace(free_blocks=9, available_blocks=9)), [(Kind.DISK_FULL, False)])
        self.assertEqual(self.check(ROOMY._replace(free_inodes=0)), [(Kind.INODES_FULL, False)])
        self.assertEqual(self.check(Space(4096, 256, 200, 200, 0, 0)), [])
        self.assertEqual(self.check(Space(0, 0, 0, 0, 0, 0)), [])

    def test_fuse_server_that_never_reports_free_inodes_is_not_full(self):
        self.mount("0:1 / /data rw - fuse.ceph-fuse ceph-fuse rw")
        found = [self.check(ROOMY._replace(free_inodes=count)) for count in (0, 50, 0)]
        self.assertEqual(found, [[], [], [(Kind.INODES_FULL, False)]])

    def test_only_the_machines_root_may_use_reserved_blocks(self):
        self.patch(os, "geteuid", lambda: 0)
        for uid_map, count in (("0 0 4294967295", 0), ("0 1000 1", 1)):
            self.write({"proc/self/uid_map": uid_map})
            self.assertEqual(len(self.check(ROOMY._replace(available_blocks=0))), count)
            # A small ext4 file system, after root's write has failed.
            self.assertEqual(len(self.check(Space(1024, 33519, 1760, 0, 100, 50))), 1)

    def test_dead_mount_holds_one_thread_and_hides_no_other(self):
        release, calls = threading.Event(), []
        self.addCleanup(release.set)

        def read_space(path, fs_type):
            calls.append(path)
            return release.wait() and ROOMY if path == "/a" else FULL

        self.mount("0:1 / /a rw - nfs a:/ rw", "0:2 / /data rw - xfs /dev/a rw")
        self.patch(disks, "read_space", read_space)
        self.patch(disks, "MOUNT_SECS", 0.5)
        found = [[change.subject for change in self.disks.read(JOB)] for _ in range(3)]
        self.assertEqual((found, calls.count("/a"), self.disks.unread), ([["/data"]] * 3, 1, ["/a"]))


class LinkTests(FileTestCase):
    def setUp(self):
        super().setUp()
        self.links, self.listening = links.Links(self.root), set()
        addresses = {"eth0": "10.0.0.1", "data0": "10.1.0.1", "bond0:1": "10.2.0.1"}
        self.patch(links, "list_interfaces", lambda: [Interface(*item) for item in addresses.items()])
        self.patch(links, "find_listening_addresses", lambda sessions: self.listening)
        self.set_up_links()

    def set_up_links(self):
        for name in ("eth0", "data0", "bond0", "port0"):
            self.write({f"{name}/operstate": "up", f"{name}/carrier_down_count": 1, "bond0/lower_port0": ""})

    def take_down(self, *names, job=JOB):
        self.set_up_links()
        found = self.compare(self.links, {f"{name}/operstate": "down" for name in names}, job)
        return {change.subject: change.may_be_unrelated for change in found}

    def test_listeners_override_the_predicted_interface(self):
        self.listening = {"10.2.0.1", "0.0.0.0"}
        self.assertEqual(self.take_down("eth0", "data0", "bond0", "port0"), {"bond0": False})
        self.assertEqual(self.take_down("port0"), {"port0": True})

    def test_predicted_interface_is_used_only_if_its_backend_failed(self):
        self.assertEqual(self.take_down("eth0", "data0", "bond0"), {"eth0": True, "data0": True})
        found = self.take_down("eth0", "data0", "bond0", job=replace(JOB, errors=GLOO_ERROR))
        self.assertEqual(found, {"eth0": True, "data0": False, "bond0": True})

    def test_listeners_are_remembered_after_the_ranks_exit(self):
        before, self.listening = self.links.read(JOB), {"10.0.0.1"}
        self.assertEqual(list(self.links.find_changes(before, JOB)), [])
        self.listening = set()
        self.write({"eth0/carrier_down_count": 3})
        self.assertEqual(list(self.links.find_changes(before, JOB)), [Change(Kind.LINK_FLAPPED, "eth0", 2)])

    def test_link_that_the_job_used_is_reported_until_it_is_up_again(self):
        self.listening = {"10.1.0.1"}
        self.take_down("data0")
        moved = replace(JOB, environ={"GLOO_SOCKET_IFNAME": "eth0"})
        for listening, job, is_unrelated in (
            ({"10.1.0.1"}, JOB, False),
            (set(), JOB, False),
            ({"10.0.0.1"}, JOB, True),
            (set(), moved, True),
            (set(), replace(moved, errors=CONNECT_ERROR), False),
        ):
            self.listening = listening
            expected = Change(Kind.LINK_DOWN, "data0", may_be_unrelated=is_unrelated)
            self.assertEqual(self.compare(self.links, {}, job), [expected])
        self.set_up_links()
        self.assertEqual(self.compare(self.links, {}), [])

    def start_round_and_lose_links(self):
        self.set_up_links()
        self.links = links.Links(self.root)
        before = self.links.read(JOB)
        self.write({f"{name}/operstate": "down" for name in ("eth0", "data0", "bond0")})
        return before

    def test_link_that_went_down_unnoticed_is_reported_if_the_next_round_needs_it(self):
        for listening, errors, names in (
            (set(), {}, []),
            (set(), GLOO_ERROR, []),
            ({"10.2.0.1"}, CONNECT_ERROR, []),
            (set(), CONNECT_ERROR, ["data0"]),
            ({"10.1.0.1"}, {}, ["data0"]),
        ):
            self.start_round_and_lose_links()
            self.listening = listening
            found = self.compare(self.links, {}, replace(JOB, errors=errors))
            self.assertEqual(found, [Change(Kind.LINK_DOWN, name) for name in names])

    def test_link_is_forgotten_once_a_round_has_run_without_it(self):
        self.start_round_and_lose_links()
        self.links.read(JOB)
        self.assertEqual(self.compare(self.links, {}, replace(JOB, errors=CONNECT_ERROR)), [])

    def test_link_is_forgotten_if_the_ranks_listened_elsewhere(self):
        before, self.listening = self.start_round_and_lose_links(), {"10.2.0.1"}
        list(self.links.find_changes(before, JOB))
        self.listening = set()
        self.set_up_links()
        self.write({"data0/operstate": "down"})
        self.assertEqual(self.compare(self.links, {}, replace(JOB, errors=CONNECT_ERROR)), [])

    def test_flodl_relay_uses_the_interface_to_the_controller(self):
        self.assertEqual(self.take_down("bond0", job=replace(JOB, relay_address="10.2.0.1")), {"bond0": False})

    def test_single_host_old_fault_and_reset_counter_show_nothing(self):
        self.listening = {"10.1.0.1"}
        self.assertEqual(self.take_down("data0", job=replace(JOB, has_peers=False)), {})
        self.assertEqual(self.compare(self.links, {}), [])
        self.set_up_links()
        self.assertEqual(self.compare(self.links, {"data0/carrier_down_count": 0}), [])


class InfiniBandTests(FileTestCase):
    def take_down(self, environ, errors=NCCL_ERROR, files=()):
        self.patch(infiniband, "list_open_files", lambda sessions: files)
        states = [f"{device}/ports/{port}/state" for device, port in (("mlx5_1", 1), ("mlx5_1", 2), ("mlx5_10", 1))]
        self.write(dict.fromkeys(states, "4: ACTIVE") | {"mlx5_2/ports/1/state": "1: DOWN"})
        job = replace(JOB, environ=environ, errors=errors)
        return self.compare(infiniband.InfiniBand(self.root), dict.fromkeys(states, "1: DOWN"), job)

    def test_nccl_variables_select_the_ports(self):
        for environ, ports in (
            ({}, "mlx5_1:1 mlx5_1:2 mlx5_10:1"),
            ({"NCCL_IB_HCA": "mlx5_1:1,"}, "mlx5_1:1 mlx5_10:1"),
            ({"NCCL_IB_HCA": "=mlx5_1"}, "mlx5_1:1 mlx5_1:2"),
            ({"NCCL_IB_HCA": "^=mlx5_1:1,mlx5_10", "NCCL_IB_DISABLE": "0"}, "mlx5_1:2"),
            ({"NCCL_IB_DISABLE": "1"}, ""),
        ):
            self.assertEqual(self.take_down(environ), [Change(Kind.PORT_DOWN, port) for port in ports.split()])

    def test_port_may_be_unrelated_unless_a_rank_uses_verbs(self):
        self.assertTrue(self.take_down({}, GLOO_ERROR)[0].may_be_unrelated)
        self.assertFalse(self.take_down({}, {}, {"/dev/infiniband/uverbs0"})[0].may_be_unrelated)

    def test_port_that_stays_down_is_a_note_whatever_the_error(self):
        source, state = infiniband.InfiniBand(self.root), "mlx5_0/ports/1/state"
        self.write({state: "4: ACTIVE"})
        self.compare(source, {state: "1: DOWN"}, replace(JOB, errors=NCCL_ERROR))
        for error in ("ncclRemoteError", "ncclSystemError"):
            found = self.compare(source, {}, replace(JOB, errors={0: RankError("DistBackendError", error)}))
            self.assertEqual(found, [Change(Kind.PORT_DOWN, "mlx5_0:1", may_be_unrelated=True)])

    def test_flap(self):
        self.write({"mlx5_0/ports/1/state": "4: ACTIVE", "mlx5_0/ports/1/counters/link_downed": 2})
        found = self.compare(infiniband.InfiniBand(self.root), {"mlx5_0/ports/1/counters/link_downed": 3})
        self.assertEqual(found, [Change(Kind.PORT_FLAPPED, "mlx5_0:1", 1, may_be_unrelated=True)])


GPU = "0000:9b:00"
XID = "4,9,100,-;NVRM: Xid (PCI:0000:9b:00): "


class KernelLogTests(FileTestCase):
    def test_records(self):
        action = f"{XID}154, GPU recovery action changed from "
        for line, expected in (
            (f"{XID}79, pid=4242, name=python, GPU has fallen off the bus.", (Kind.XID, GPU, 79, 4242)),
            (f"{XID}48, pid='<unknown>', name=<unknown>, DBE", (Kind.XID, GPU, 48)),
            ("3,9,1,-,caller=T1;NVRM: Xid (0000:9B:00 GPU-I:05 GPU-CI:00): 94, x", (Kind.XID, GPU, 94)),
            (r"4,9,1,-;NVRM: The NVIDIA GPU 0000:9b:00.0\x0aNVRM: has fallen off the bus", (Kind.XID, GPU, 79)),
            (f"{action}0x0 (None) to 0x1 (GPU Reset Required)", (Kind.GPU_RESET, GPU)),
            (f"{action}0x1 (GPU Reset Required) to 0x2 (Node Reboot Required)", (Kind.GPU_REBOOT, GPU)),
            (f"{action}0x0 (None) to 0x1 (PF FLR)", (Kind.GPU_RESET, GPU)),
            (f"{action}0x0 (None) to 0x2 (Renamed)", (Kind.GPU_REBOOT, GPU)),
            (f"{action}0x0 (None) to 0x3 (Drain P2P)", None),
            (f"{action}0x0 (None) to 0x10 (Reset)", (Kind.XID, GPU, 154)),
            (f"{action}0x0 (None) to 0x5 (Recover IMEX Domain)", None),
            (f"{action}0x0 (None) to 0x6 (Bus Reset)", (Kind.GPU_RESET, GPU)),
            (f"{action}0x0 (None) to 0x7 (System Reboot)", (Kind.GPU_REBOOT, GPU)),
            (f"{XID}154, in another format", (Kind.XID, GPU, 154)),
            (f"{action}0x0 (None) to 0x4 (Drain and Reset)", (Kind.GPU_DRAIN, GPU)),
            (f"{action}0x1 (GPU Reset Required) to 0x0 (None)", None),
            ("5,9,1,-;nfs: server files.example not responding, still trying", (Kind.NFS_TIMEOUT, "files.example")),
            ("3,9,1,-;blk_update_request: I/O error, dev sda, sector 8", (Kind.IO_ERROR, "sda")),
            ("3,9,1,-;Buffer I/O error on dev dm-0, logical block 1", (Kind.IO_ERROR, "dm-0")),
            ("12,9,1,-;NVRM: Xid (PCI:0000:9b:00): 79, written by a process", None),
            ("6,9,1,-;audit: comm=NVRM: Xid (PCI:0000:9b:00): 79", None),
            (" SUBSYSTEM=pci", None),
        ):
            self.assertEqual(parse_record(line), expected and KernelEvent(*expected), line)

    def test_only_new_records_count_in_a_file_or_fifo(self):
        for create in (Path.touch, os.mkfifo):
            create(path := self.root / create.__name__)
            writer, log = os.open(path, os.O_RDWR), KernelLog(str(path))
            self.addCleanup(os.close, writer)
            os.write(writer, f"{XID}48, old\n{XID}79, old\n".encode())
            before = log.read(JOB)
            self.addCleanup(os.close, log._descriptor)
            os.write(writer, b"\xff\n" + f"{XID}13, new\n".encode() * 400 + f"{XID}79, new\n".encode())
            for _ in range(2):
                self.assertEqual(sorted(event.code for event in log.find_changes(before, JOB)), [13, 79])

    def test_reading_continues_after_lost_records(self):
        results = [b"", BrokenPipeError(), f"{XID}79, x\n".encode(), BlockingIOError()]
        log = KernelLog(get_time=lambda: 0)
        log._descriptor = -1
        self.patch(kernel_log, "os", Mock(read=Mock(side_effect=results)))
        self.assertEqual(log.find_changes(log.read(JOB), JOB), [KernelEvent(Kind.XID, GPU, 79, age_secs=0)])

    def test_age_is_that_of_the_latest_record(self):
        path = self.root / "kmsg"
        path.touch()
        log = KernelLog(str(path), lambda: 100)
        before = log.read(JOB)
        self.addCleanup(os.close, log._descriptor)
        path.write_text("".join(f"5,9,{secs}000000,-;nfs: server filer not responding\n" for secs in (10, 75)))
        self.assertEqual(log.find_changes(before, JOB), [KernelEvent(Kind.NFS_TIMEOUT, "filer", age_secs=25)])

    def test_missing_or_masked_log_is_an_error(self):
        for path in (str(self.root / "kmsg"), os.devnull):
            self.assertRaises(FileNotFoundError, KernelLog(path).read, JOB)
