"""Run a command as an interactive shell would: in its own process group, in the foreground of a terminal.

usage: shell.py TERMINAL STDOUT PID_FILE COMMAND...

It exits with the command's status, or with 128 + N for signal N.
"""

import os
import signal
import sys

terminal_path, stdout_path, pid_path, *command = sys.argv[1:]
os.setsid()
terminal = os.open(terminal_path, os.O_RDWR)
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
pid = os.fork()
if pid == 0:
    os.setpgid(0, 0)
    os.tcsetpgrp(terminal, os.getpid())
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_DFL)
    os.dup2(terminal, 0)
    os.dup2(os.open(stdout_path, os.O_WRONLY | os.O_CREAT), 1)
    with open(pid_path, "w") as file:
        file.write(str(os.getpid()))
    os.execvp(command[0], command)
status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
# If the session's leader exited now, the kernel would send SIGHUP to what is left of the foreground group.
os.tcsetpgrp(terminal, os.getpgrp())
sys.exit(status if status >= 0 else 128 - status)
