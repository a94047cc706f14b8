"""Jobs that hang, and healthy jobs that must not be taken for hung."""

from tests.real.diagnosis.case import ALL, HANG, Case

ABSENT = f"{HANG}|not reached init_process_group"
UNMONITORED = r"hang-(startup-)?timeout|hang detection"
DIFFERENT = "wait in different collectives"
FIXED_PORT = "no rank has connected to the store.*MASTER_PORT=12355"
STALE = "init_process_group was called again"
SAME_NAME = "two process groups have the same name"
SAME_RANK = "several processes have joined as rank 0, and none as rank 1"
THREAD = r"another thread of ranks 0-1 waits at torch/distributed/checkpoint/"
PROMPT = r"no progress for [5-8] s \(--hang-timeout\)"
WORKING = r"a rank on \S+ was still working.*raise --hang-startup-timeout"
CANNOT_EXIT = r"rank 0 .*with a thread at lifecycle\.py:\d+ in upload"

CASES = (
    Case("ddp-loader-hang", "ddp", "stuck-read workers", 2, 1, HANG),
    Case("ddp-saving-thread-hang", "ddp", "stuck-save", 2, 0, HANG),
    Case("ddp-gil-deadlock", "ddp", "gil-deadlock", 2, 1, HANG),
    Case("ddp-stopped", "ddp", "stopped", 2, 1, HANG),
    Case("manual-hang", "manual", "stuck-read", 4, 2, HANG),
    Case("manual-all-hang", "manual", "stuck-read", 2, ALL, HANG, nodes=2, may_name_nobody=True, in_ci=True),
    Case("manual-only-rank-hang", "manual", "stuck-read", 1, 0, HANG, may_name_nobody=True),
    Case("manual-short-timeout", "manual", "stuck-read", 2, 1, HANG, torch_timeout=8),
    Case("manual-async-wait", "manual", "extra-gather", 2, 1, DIFFERENT, may_name_nobody=True),
    Case("manual-no-init", "manual", "stuck-download", 2, ALL, HANG, warning=UNMONITORED),
    Case("wrapper-hang", "wrapper", "stuck-read", 2, 1, HANG, warning=UNMONITORED),
    Case("fsdp-hang", "fsdp", "stuck-forward", 2, 0, HANG),
    Case("pipeline-hang", "pipeline", "stuck-forward", 3, 1, HANG),
    Case("trainer-loader-hang", "hf_trainer", "stuck-read workers", 2, 1, HANG, in_ci=True),
    Case("lightning-loader-hang", "lightning_fit", "stuck-read workers", 1, 0, HANG, may_name_nobody=True),
    Case("lone-validation", "lifecycle", "lone-validation", 2, 0, DIFFERENT, may_name_nobody=True),
    Case("lone-validation-majority", "lifecycle", "lone-validation", 3, 0, HANG),
    Case("fixed-port", "lifecycle", "fixed-port", 2, ALL, FIXED_PORT, may_name_nobody=True, startup_timeout=15),
    Case("second-init", "lifecycle", "second-init", 2, ALL, STALE, may_name_nobody=True, startup_timeout=15),
    Case("cannot-exit", "lifecycle", "stuck-uploader", 2, 0, "exit", warning=CANNOT_EXIT, max_wait_secs=100),
    Case("no-process-group", "sockets", "stuck-read", 2, 1, HANG, warning=r"rank 1 at sockets\.py:\d+ in main: time"),
    Case("async-save-thread-hang", "async_save", "stuck-thread", 2, 1, HANG),
    Case("async-save-process-hang", "async_save", "stuck-process", 2, 1, HANG),
    Case("async-save-deadlock", "async_save", "same-group", 2, ALL, THREAD, may_name_nobody=True),
    Case("same-rank", "lifecycle", "same-rank", 2, ALL, SAME_RANK, may_name_nobody=True, startup_timeout=15),
    # A rank is busy or noisy. Loaders get more time in the first 30 s, so those cases train for longer.
    Case("busy-loop", "phases", "spin", 2, 0, HANG, hints=(WORKING,), startup_timeout=20),
    Case("logging-thread", "phases", "logging-thread", 2, 0, HANG, hints=(PROMPT,), in_ci=True),
    Case("endless-loader", "phases", "endless-loader", 2, 0, HANG, startup_timeout=20, steps=330),
    Case("retry-loop", "phases", "retry", 2, 0, HANG, hints=(WORKING,), startup_timeout=20),
    Case("endless-workers", "phases", "endless-workers", 2, 0, HANG, hints=(WORKING,), startup_timeout=20, steps=330),
    # With several process groups
    Case("tensor-hang", "groups", "stuck-forward tensor", 4, 3, HANG),
    Case("tensor-skipped-batch", "groups", "skipped-forward tensor", 4, 3, HANG, may_name_nobody=True),
    Case("pipeline-replica-hang", "groups", "stuck-forward pipeline", 6, 4, HANG),
    Case("pipeline-skipped-batch", "groups", "skipped-batch pipeline", 4, 3, HANG, may_name_nobody=True),
    Case("expert-hang", "groups", "stuck-forward", 4, 3, HANG),
    Case("expert-skipped-exchange", "groups", "idle-expert", 4, 3, HANG, may_name_nobody=True),
    Case("new-group-skipped", "groups", "skipped-group", 4, 3, HANG, may_name_nobody=True),
    Case("new-group-own-pair", "groups", "own-pair", 4, ALL, SAME_NAME, may_name_nobody=True),
    # On the simulated device
    Case("nccl-other-collective", "nccl", "mismatch", 3, 1, HANG, hints=("enqueued broadcast",)),
    Case("nccl-other-size", "nccl", "mismatch size", 3, 0, HANG, hints=("enqueued all_reduce of 3 x Float",)),
    Case("nccl-other-dtype", "nccl", "mismatch dtype", 2, 0, "enqueued different collectives", may_name_nobody=True),
    Case("nccl-hang-dump", "nccl", "stuck-read", 2, 1, HANG, needs_dump=True),
    Case("nccl-gpu-hang", "nccl", "stuck-kernel rank-0-logs", 3, 1, HANG, may_name_nobody=True, in_ci=True),
    Case("nccl-peer-saving", "nccl", "stuck-read save", 3, 1, HANG, in_ci=True),
    Case("nccl-fake-group", "nccl", "stuck-read fake-group", 2, 1, HANG),
    Case("nccl-short-timeout", "nccl", "stuck-read", 2, 1, HANG, torch_timeout=8, max_wait_secs=60),
    Case("nccl-absent", "nccl", "absent", 2, 0, ABSENT, torch_timeout=8, max_wait_secs=60),
    # Healthy jobs
    Case("healthy-one-rank", "manual", "verbose", 1, 0, steps=100, in_ci=True),
    Case("healthy-one-rank-silent", "manual", "compute", 1, 0, steps=100),
    Case("healthy-late-rank", "manual", "slow-download", 2, 0, steps=5),
    Case("healthy-straggler", "ddp", "straggler slow-save", 2, 1, steps=12),
    Case("healthy-logged-errors", "ddp", "caught-error thread-error", 2, 1, steps=70),
    Case("healthy-long-save", "phases", "long-save", 2, 0, in_ci=True),
    Case("healthy-long-evaluation", "phases", "long-evaluation", 2, ALL),
    Case("healthy-final-upload", "ddp", "final-upload", 2, 0, steps=15),
    Case("healthy-uploader-thread", "lifecycle", "slow-uploader", 2, 0, steps=15),
    Case("healthy-second-init", "lifecycle", "second-init own-prefix", 2, ALL, steps=15),
    Case("healthy-async-save", "async_save", "slow-write", 2, 1, steps=15),
    Case("healthy-fsdp-slow-disk", "fsdp", "slow-disk", 2, 1, steps=15),
    Case("healthy-pipeline", "pipeline", "slow-stage", 3, 1, steps=30),
    Case("healthy-trainer-evaluation", "hf_trainer", "evaluate workers", 2, ALL, steps=20),
    Case("healthy-lightning-slow-save", "lightning_fit", "slow-save", 2, 0, steps=20),
    Case("healthy-nccl-pipeline", "nccl", "pipeline", 2, ALL, steps=100, in_ci=True),
    Case("healthy-nccl-long-kernel", "nccl", "long-kernel save rank-0-logs fake-group", 2, 1),
)
