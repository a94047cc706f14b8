"""A stand-in for ssh that runs the command on this machine. The host ``down`` is unreachable."""

import shlex
import sys

SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
[ "$2" != down ] || { echo "ssh: connect to host down port 22: No route to host" >&2; exit 255; }
cd /
# As under sshd, the command is not a child that ends with this process.
exec 3<&0
env -i PATH="$PATH" SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22" sh -c "$3" <&3 3<&- &
wait $!
"""
STALLED_SSH = f"""#!/bin/sh
case " $* " in *" -- b "*) ;; *) exec "$0.direct" "$@" ;; esac
{shlex.quote(sys.executable)} -c '
import os, re
while data := os.read(0, 65536):
    if not re.fullmatch(b"([02]\\n)+", data):
        os.write(1, data)
    else:
        os.write(1, b"0\\n")
' 2>/dev/null | "$0.direct" "$@"
"""
"""A wrapper for ``ssh.direct`` that replaces each SIGINT for host b with a keepalive."""
