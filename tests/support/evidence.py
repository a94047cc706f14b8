"""A stand-in for the agent's collector of evidence, for tests on a fake clock."""

from flodl_tw.core.wire.host_changes import HostChanges


class IdleCollector:
    """Finds no change, and reads nothing."""

    def start_round(self, describe_job):
        pass

    def record_progress(self):
        pass

    async def handle_request(self, request):
        return HostChanges().to_json()

    def suspects_gpus(self):
        return True

    async def find_gpu_fault(self, secs):
        return None

    def count_oom_kills(self):
        return None
