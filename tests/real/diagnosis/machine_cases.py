"""Jobs on hosts whose GPUs, links, disks or memory fail, and faults that must blame no host.

A fault strikes birch, the second host. The kernel's messages follow public reports from NVIDIA's users.
"""

from tests.real.diagnosis.case import ALL, HANG, Case, Machine
from tests.real.diagnosis.cluster import DATA, MEMORY_LIMIT_MIB, UNUSED
from tests.support.gpu_driver import LOST, NEEDS_RESET, OMITTED, UNREADABLE, get_bus

FELL_OFF = "79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus."
ASKS_FOR_RESET = "154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU Reset Required)"
MMU_FAULT = (
    "31, pid=4242, name=pt_main_thread, Ch 00000007, intr 00000000. MMU Fault: ENGINE GRAPHICS GPCCLIENT_T1_6 "
    "faulted @ 0x7f5a_e7504000. Fault is of type FAULT_PDE ACCESS_TYPE_VIRT_READ"
)
CONTAINED = "94, pid='<unknown>', name=<unknown>, Contained: CE User Channel (0x9). RST: No, D-RST: No"
NVLINK_NONFATAL = "145, RLW_SRC_TRACK Nonfatal XC1 i0 Link 17 (0x040a28e2 0x00000008 0x00000000 0x00000000)"
NVLINK_FATAL = "149, NETIR_LINK_EVT  Fatal   XC0 i0 Link 17 (0x025625c6 0x00000000 0x00000000 0x00000000)"


def reset_gpu(hosts):
    hosts[1].driver.update(NEEDS_RESET)


def lose_gpu(hosts):
    hosts[1].driver.update(LOST)


def drop_gpu_off_the_bus(hosts):
    hosts[1].log_xid(FELL_OFF)
    lose_gpu(hosts)


def lose_readings(hosts):
    hosts[1].driver.update(UNREADABLE)


def omit_second_gpu(hosts):
    hosts[1].driver.update(OMITTED, index=1)


def fail_remapping(hosts):
    hosts[1].driver.update({"remapped_rows.failure": "Yes"})


def overheat(hosts):
    hosts[1].driver.update({"clocks_throttle_reasons.hw_slowdown": "Active"})


def hang_driver(hosts):
    hosts[1].driver.hang()


def log_xid(text, priority=4):
    return lambda hosts: hosts[1].log_xid(text, priority=priority)


def log_missing_gpu(hosts):
    hosts[1].log(
        f"NVRM: The NVIDIA GPU {get_bus(0)}.0\nNVRM: (PCI ID: 10de:26b5) installed in this system has\n"
        "NVRM: fallen off the bus and is not responding to commands."
    )


def log_nfs_timeout(hosts):
    hosts[1].log("nfs: server filer not responding, still trying", priority=5)


def break_nvlink(hosts):
    hosts[1].log_xid(NVLINK_FATAL)
    for host in hosts:
        host.log_xid(NVLINK_NONFATAL)
        host.log_xid("45, pid=4242, name=python, channel 0x00000002")
    hosts[1].log_xid(ASKS_FOR_RESET)
    hosts[1].driver.update({"gpu_recovery_action": "Reset"})


def break_second_gpu(hosts):
    hosts[1].log_xid(FELL_OFF, gpu=1)
    hosts[1].driver.update(NEEDS_RESET, index=1)


def leave_old_errors(hosts):
    hosts[1].log_xid(FELL_OFF)
    hosts[1].driver.update({"ecc.errors.uncorrected.volatile.total": "3"})
    hosts[1].set_port("mlx5_1", is_up=False)


def deny_log(hosts):
    hosts[1].kernel_log.chmod(0)


def add_dead_mount(hosts):
    hosts[1].add_dead_mount()


def unplug(interface):
    return lambda hosts: hosts[1].unplug(interface)


def fail_switch(hosts):
    for host in hosts:
        host.unplug(DATA)


def drop_port(device):
    return lambda hosts: hosts[1].set_port(device, is_up=False)


def create(name, conditions, rank, cause, *, nodes=2, per_node=1, hints=(), in_ci=False, restarts=0, **machine):
    """Return a case. With ``rank`` ALL and a cause, the message must blame no host."""
    fields = {"nodes": nodes, "hints": hints, "in_ci": in_ci, "max_restarts": restarts, "machine": Machine(**machine)}
    fields |= {"steps": 40 if cause else 15, "max_wait_secs": 60, "may_name_nobody": rank is ALL}
    return Case(f"machine-{name}", "machine", conditions, nodes * per_node, rank, cause, **fields)


RESET = r"GPU 0\b.*\breset"
BUS = r"\b(fell|fallen) off the bus"
GONE = rf"\blost\b|{BUS}"
MEMORY = r"out of memory|\bOOM\b"
LIMIT = (rf"\b{MEMORY_LIMIT_MIB} MiB|\b0\.(75|8) GiB", "peak")
ONE_OF_TWO = {"gpus": 2, "fault": break_second_gpu}
ONE_PORT = {"NCCL_IB_HCA": "mlx5_0"}

CASES = (
    # Real faults
    create("disk-full", "large-save", 1, r"\bfull\b|no (free )?space", hints=("birch/checkpoints",), in_ci=True),
    create("disk-full-dead-mount", "large-save", 1, r"checkpoints\b.*\bfull\b", before=add_dead_mount),
    create("inodes-full", "many-saves", 1, "inodes", hints=("birch/checkpoints",)),
    create("link-down", "no-symptom", 1, rf"{DATA}\b.*\bdown", nodes=3, fault=unplug(DATA), in_ci=True),
    create("rank-oom", "rank-oom", 1, MEMORY, hints=LIMIT, has_memory_limit=True),
    create("loader-oom", "loader-oom", 1, MEMORY, hints=LIMIT, has_memory_limit=True),
    create("killed-without-oom", "killed", 1, "SIGKILL", has_memory_limit=True, wrong=r"\bpeak\b|\d [MG]iB"),
    # Faults on stand-ins
    create("gpu-reset", "launch-failure nccl", 1, RESET, fault=reset_gpu, restarts=3),
    create("gpu-reset-counted", "launch-failure nccl", 1, RESET, fault=reset_gpu, restarts=3, counts_gpus=True),
    create("gpu-hang", "stuck-kernel nccl", 1, RESET, fault=reset_gpu),
    create("gpu-hang-counted", "stuck-kernel nccl", 1, RESET, fault=reset_gpu, counts_gpus=True),
    create("gpu-hang-container", "stuck-kernel nccl container", 1, RESET, fault=reset_gpu),
    create("gpu-lost", "launch-failure nccl", 1, GONE, fault=lose_gpu),
    create("gpu-lost-hang", "stuck-kernel nccl", 1, GONE, fault=drop_gpu_off_the_bus),
    create("gpu-lost-readings", "launch-failure nccl", 1, GONE, fault=lose_readings),
    create("gpu-omitted", "stuck-kernel nccl", 3, rf"GPU 1\b.*({GONE})", per_node=2, gpus=2, fault=omit_second_gpu),
    create("gpu-remapping", "launch-failure nccl", 1, "remap", fault=fail_remapping),
    create("xid-79", "stuck-kernel nccl", 1, BUS, hints=("Xid 79",), fault=log_xid(FELL_OFF), in_ci=True),
    create("xid-79-implied", "stuck-kernel nccl", 1, BUS, fault=log_missing_gpu),
    create("xid-94", "launch-failure nccl", 1, "Xid 94", hints=("memory",), fault=log_xid(CONTAINED)),
    create("xid-31", "illegal-address nccl", 1, "illegal memory access", hints=("Xid 31", "program|application"),
           fault=log_xid(MMU_FAULT), wrong="quarantin|reset|reboot"),
    create("nvlink", "launch-failure nccl shared", 1, RESET, hints=("NVLink",), nodes=3, fault=break_nvlink),
    create("infiniband-down", "stuck-kernel nccl", 1, r"mlx5_0\b.*\bdown", fault=drop_port("mlx5_0"), environ=ONE_PORT),
    create("denied-log", "stuck-kernel nccl", 1, RESET, before=deny_log, fault=reset_gpu),
    # The program fails, and the state of the machine must blame no host.
    create("switch-failure", "no-symptom", ALL, rf"{DATA}\b.*\bdown", nodes=3, fault=fail_switch),
    create("unused-link", "deadlock", ALL, HANG, fault=unplug(UNUSED)),
    create("unused-port", "deadlock nccl", ALL, HANG, fault=drop_port("mlx5_1"), environ=ONE_PORT),
    create("port-and-hang", "deadlock nccl", 0, HANG, hints=("mlx5_0",), fault=drop_port("mlx5_0")),
    create("port-and-kill", "killed nccl", 0, "SIGKILL", hints=("mlx5_0",), fault=drop_port("mlx5_0")),
    create("old-gpu-fault", "illegal-address nccl", 1, "illegal memory access", hints=("older than the round",),
           before=reset_gpu, wrong="as a result"),
    create("stale-errors", "deadlock nccl", ALL, HANG, before=leave_old_errors, wrong="Xid|ECC|mlx5"),
    create("other-jobs-gpu", "deadlock nccl", ALL, HANG, environ={"CUDA_VISIBLE_DEVICES": "0"}, wrong="Xid|GPU 1",
           in_ci=True, **ONE_OF_TWO),
    create("unused-gpu", "deadlock nccl", ALL, HANG, **ONE_OF_TWO),
    create("cpu-job", "deadlock", ALL, HANG, fault=reset_gpu),
    create("user-space-xid", "deadlock nccl", ALL, HANG, fault=log_xid(FELL_OFF, priority=12), wrong="Xid"),
    create("slowdown", "deadlock nccl", ALL, HANG, hints=("slow|throttl|clocks",), fault=overheat),
    create("nfs-timeout", "deadlock", ALL, HANG, hints=("filer",), fault=log_nfs_timeout),
    create("hung-driver", "diverged nccl", 0, "loss diverged", fault=hang_driver),
    # Healthy jobs
    create("healthy-unused-link", "slow-step", 1, None, fault=unplug(UNUSED)),
    create("healthy-cpu-job", "slow-step", 1, None, before=reset_gpu),
    create("healthy-hung-driver", "slow-step", 1, None, before=hang_driver),
    create("healthy-stale-errors", "slow-step nccl", 1, None, before=leave_old_errors, counts_gpus=True),
    create("healthy-other-jobs-gpu", "slow-step nccl", 1, None, environ={"CUDA_VISIBLE_DEVICES": "0"},
           counts_gpus=True, **ONE_OF_TWO),
)  # fmt: skip
