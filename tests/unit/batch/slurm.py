"""A ``SlurmJob`` whose commands are answered from memory."""

from flodl_tw.batch.slurm_job import SlurmError, SlurmJob

ENVIRON = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "2", "SLURMD_NODENAME": "node1"}


class FakeJob(SlurmJob):
    def __init__(self, environ=ENVIRON):
        super().__init__(environ, sleep=lambda secs: self.on_retry())
        self.on_retry = lambda: None
        self.state = "RUNNING"
        self.hosts = ["node1", "node2"]
        self.preempted_at = "N/A"
        self.limit = "1-00:00:00"
        self.left = "3:00"
        self.steps = ["batch", "0", "1"]
        self.release = "24.11.5"
        self.grace_time = 120
        self.failures = {}
        """The number of calls that fail, by program."""
        self.calls = []
        self.requeues = 0

    def _run(self, *argv):
        self.calls.append(" ".join(argv))
        if self.failures.get(argv[0]):
            self.failures[argv[0]] -= 1
            raise SlurmError("Socket timed out")

        match argv:
            case ("squeue", *_):
                fields = (self.state, len(self.hosts), self.preempted_at, self.limit, self.left, ",".join(self.hosts))
                return "|".join(map(str, fields)) + "\n"
            case ("scontrol", "show", "hostnames", names):
                return names.replace(",", "\n")
            case ("scontrol", "show", "step", name):
                return "".join(f"StepId={name}.{step} UserId=0\n   State=RUNNING\n\n" for step in self.steps)
            case ("scontrol", "show", "partition", _):
                return f"PartitionName=main GraceTime={self.grace_time}\n"
            case ("scontrol", "show", "config"):
                return f"SLURM_VERSION           = {self.release}\n"
            case ("scontrol", "requeue", _):
                self.requeues += 1
                self.state = "COMPLETING"
            case ("scancel", _):
                self.state = "CANCELLED"
        return ""
