"""Run torchrun once for each line of stdin, importing torch only once. The first line of output lists its flags."""

import json
import os
import sys
import traceback

from torch.distributed import run

print(json.dumps({flag: each.nargs != 0 for each in run.get_args_parser()._actions for flag in each.option_strings}))
for line in sys.stdin:
    sys.stdout.flush()
    children = []
    for argv, environ, path in json.loads(line):
        if pid := os.fork():
            children.append(pid)
            continue
        for descriptor in (1, 2):
            os.dup2(os.open(f"{path}.{descriptor}", os.O_WRONLY | os.O_CREAT), descriptor)
        os.environ.update(environ)
        status = 0
        try:
            run.main(argv)
        except BaseException:
            traceback.print_exc()
            status = 1
        sys.stdout.flush()
        os._exit(status)
    print(json.dumps([os.waitpid(pid, 0)[1] == 0 for pid in children]))
