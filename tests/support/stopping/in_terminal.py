"""Runs a Python script with stdin as its controlling terminal. The process must be a session leader.

usage: in_terminal.py {plain,nohup,setsid} SCRIPT ARGUMENT...

The modes imitate the programs of the same names, because an exec would discard the fork server's imports.
"""

import fcntl
import os
import runpy
import signal
import sys
import termios

if __name__ == "__main__":
    mode = sys.argv[1]
    del sys.argv[:2]
    if mode != "setsid":
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    if mode == "nohup":
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        with open(os.devnull, "wb") as unreadable:
            os.dup2(unreadable.fileno(), 0)
    else:
        os.dup2(0, 1)
        os.dup2(0, 2)
    runpy.run_path(sys.argv[0], run_name="__main__")
