"""Programs that choose the store's address themselves, as tutorials for ``mp.spawn`` do."""

import signal

from tests.real.torch.cases import ENVIRON, LONG, Oldest
from tests.support.ports import free_port

VARIABLES = "os.environ.update(MASTER_ADDR='localhost', MASTER_PORT='{port}'); dist.init_process_group('gloo')"
INIT_METHOD = "dist.init_process_group('gloo', 'tcp://localhost:{port}', rank=0, world_size=1)"


class StoreAddressTests(Oldest):
    def start_job(self, code, *options):
        program = (self.python, "-c", f"import os, torch.distributed as dist; {code}; dist.destroy_process_group()")
        return self.command("launch", *options, "--no-python", *program, environ=ENVIRON)

    def test_remedy_is_named_and_works(self):
        port = free_port()
        for job in [self.start_job(code.format(port=port)) for code in (VARIABLES, INIT_METHOD)]:
            self.assertIn(f"cannot connect to localhost:{port}", job.wait_for_log(f"--master-port {port}", LONG))
            job.send_signal(signal.SIGTERM)
            job.wait()
        job = self.start_job(VARIABLES.format(port=port), f"--master-port={port}")
        self.assertEqual((job.wait(LONG), job.lines("cannot connect")), (0, []))
