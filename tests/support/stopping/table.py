"""What each command does when it is told to stop. Each row is a test, and ``make test`` runs those with a star.

The command leads a session on a terminal, and has ``--max-restarts 3``. Each host's rank is a shell script that traps
SIGTERM and SIGINT, and keeps training or saving until the test releases it. It then exits with status 0.

The inputs:

command   ``join`` has a separate controller, and ``launch`` runs its own. ``head`` and ``worker`` are ``launch`` with
          and without the controller, beside a second launcher. ``hostfile`` is ``launch --hostfile``.
variant   The rank dies of SIGHUP, unless it ``handles`` or ``ignores`` it. One that ``reraises`` it has a handler, but
          dies anyway. ``once`` allows no restarts, and a ``slow`` save outlasts ``--stop-grace``. ``nohup`` and
          ``setsid`` start the command as those programs do. A rank that ``exits`` does so with 143 at SIGHUP.
          A ``stalled`` ssh connection withholds Ctrl-C from the second host.
          A rank that ``dies`` is killed as it saves. The console warns of that, and of no other rank.
moment    The command waits for a missing host, ``alone`` or ``with peer``; is ``training``; is ``saving`` after
          SIGTERM; or is ``between`` rounds, in the health check that follows a crash.
event     A signal to the command, ``close`` for its terminal, ``abort`` or ``restart``. KILL also reaches its
          children, as at a scheduler's time limit.

The results before the ranks are released:

ranks     The signals that each host's rank has trapped, and ``again`` for a restart. The command's own rank is first.
status    The state in ``flodl-tw status``. ``+1`` stands for "1 restart after a failure".

The results afterward:

then      What else the command's own rank does. ``end`` means that it lived to finish its training or its save.
exit      The command's exit status, unless it still ``runs``.
peer      The same for the second host's command.
port      Whether the controller's port is ``free`` or ``held``.
console   The result in the command's summary.
jobs      The result in ``flodl-tw jobs``.
report    The first word of the result in ``flodl-tw report``, and a part of the explanation.
"""

from typing import NamedTuple

TABLE = """\
  | command  | variant  | moment    | event   | ranks      | status        | then      | exit | peer | port | console     | jobs        | report
  | join     |          | alone     | HUP     | -          | waiting       | -         | 129  | -    | held | -           | -           | unknown
  | join     |          | with peer | INT     | -          | waiting       | -         | 130  | runs | held | -           | -           | unknown
  | join     |          | training  | TERM    | TERM       | restarting +1 | end       | 143  | -    | held | -           | -           | running
* | join     |          | training  | close   | TERM       | restarting +1 | end       | 129  | -    | held | -           | -           | running
  | join     | handles  | training  | close   | HUP        | running       | end       | 129  | -    | free | -           | -           | interrupted: SIGHUP
  | join     |          | training  | abort   | TERM       | aborted       | end       | 1    | -    | free | aborted     | -           | aborted: operator
  | join     |          | saving    | KILL    | TERM       | restarting +1 | -         | -9   | -    | held | -           | -           | running
  | join     |          | between   | close   | -          | restarting +1 | -         | 129  | -    | held | -           | -           | running
  | join     | dies     | training  | restart | TERM       | restarting +0 | again end | 0    | -    | free | -           | -           | succeeded: incomplete

  | run      |          | training  | TERM    | TERM       | stopping      | end       | 143  | -    | free | interrupted | interrupted | interrupted: SIGTERM
  | run      | once     | training  | INT     | INT        | stopping      | end       | 130  | -    | free | interrupted | interrupted | interrupted: SIGINT
  | run      |          | training  | HUP     | TERM       | stopping      | end       | 129  | -    | free | interrupted | interrupted | interrupted: SIGHUP
  | run      |          | training  | close   | TERM       | stopping      | end       | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
* | run      |          | training  | abort   | TERM       | aborted       | end       | 1    | -    | free | aborted     | aborted     | aborted: operator
  | run      | dies     | training  | abort   | TERM       | aborted       | -         | 1    | -    | free | aborted     | aborted     | aborted: incomplete

  | launch   |          | alone     | TERM    | -          | ended         | -         | 143  | -    | free | interrupted | interrupted | interrupted: SIGTERM
  | launch   |          | alone     | HUP     | -          | ended         | -         | 129  | -    | free | interrupted | interrupted | interrupted: SIGHUP
  | launch   |          | alone     | close   | -          | ended         | -         | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | launch   |          | alone     | abort   | -          | ended         | -         | 1    | -    | free | aborted     | aborted     | aborted: operator
* | launch   |          | training  | TERM    | TERM       | stopping      | end       | 143  | -    | free | interrupted | interrupted | interrupted: SIGTERM
  | launch   | slow     | training  | TERM    | TERM       | ended         | -         | 143  | -    | free | interrupted | interrupted | interrupted: --stop-grace
  | launch   |          | training  | INT     | INT        | stopping      | end       | 130  | -    | free | interrupted | interrupted | interrupted: SIGINT
  | launch   |          | training  | HUP     | TERM       | stopping      | end       | 129  | -    | free | interrupted | interrupted | interrupted: SIGHUP
* | launch   | handles  | training  | HUP     | HUP        | running       | end       | 129  | -    | free | interrupted | interrupted | interrupted: SIGHUP
* | launch   |          | training  | close   | TERM       | stopping      | end       | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | launch   | once     | training  | close   | TERM       | stopping      | end       | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | launch   | handles  | training  | close   | HUP        | running       | end       | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | launch   | ignores  | training  | close   | -          | running       | end       | 0    | -    | free | -           | succeeded   | succeeded
  | launch   | reraises | training  | close   | HUP        | ended         | -         | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | launch   | exits    | training  | close   | HUP        | ended         | -         | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
* | launch   | nohup    | training  | close   | -          | running       | end       | 0    | -    | free | -           | succeeded   | succeeded
  | launch   | setsid   | training  | close   | -          | running       | end       | 0    | -    | free | -           | succeeded   | succeeded
  | launch   |          | saving    | TERM    | TERM       | stopping      | end       | 143  | -    | free | interrupted | interrupted | interrupted: SIGTERM
  | launch   |          | saving    | close   | TERM       | stopping      | end       | 143  | -    | free | -           | interrupted | interrupted: SIGTERM
  | launch   |          | saving    | abort   | TERM       | interrupted   | end       | 143  | -    | free | interrupted | interrupted | interrupted: SIGTERM
  | launch   |          | saving    | KILL    | TERM       | ended         | -         | -9   | -    | free | -           | cut-off     | ended: after SIGTERM
  | launch   |          | between   | INT     | -          | ended         | -         | 130  | -    | free | interrupted | interrupted | interrupted: SIGINT
  | launch   |          | between   | close   | -          | ended         | -         | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | launch   | dies     | training  | INT     | INT        | stopping      | -         | 130  | -    | free | interrupted | interrupted | interrupted: incomplete
* | launch   | dies     | training  | TERM    | TERM       | stopping      | -         | 143  | -    | free | interrupted | interrupted | interrupted: incomplete

  | head     |          | with peer | TERM    | -          | ended         | -         | 143  | 1    | free | interrupted | interrupted | interrupted: SIGTERM
  | head     |          | with peer | HUP     | -          | ended         | -         | 129  | 1    | free | interrupted | interrupted | interrupted: SIGHUP
  | head     |          | with peer | close   | -          | ended         | -         | 129  | 1    | free | -           | interrupted | interrupted: SIGHUP
  | head     |          | training  | TERM    | TERM, TERM | stopping      | end       | 143  | 1    | free | interrupted | interrupted | interrupted: SIGTERM
  | head     |          | training  | close   | TERM, TERM | stopping      | end       | 129  | 1    | free | -           | interrupted | interrupted: SIGHUP

  | worker   |          | with peer | close   | -          | waiting       | -         | 129  | runs | held | -           | running     | running
  | worker   |          | training  | TERM    | TERM, TERM | restarting +1 | end       | 143  | runs | held | -           | running     | running
  | worker   | once     | training  | INT     | INT, -     | running       | end       | 130  | 1    | free | -           | interrupted | interrupted: SIGINT
  | worker   |          | training  | close   | TERM, TERM | restarting +1 | end       | 129  | runs | held | -           | running     | running
  | worker   |          | training  | abort   | TERM, TERM | aborted       | end       | 1    | 1    | free | aborted     | aborted     | aborted: operator
  | worker   | dies     | training  | TERM    | TERM, TERM | restarting +1 | -         | 143  | runs | held | -           | running     | running: incomplete

* | hostfile | once     | training  | HUP     | TERM, TERM | stopping      | end       | 129  | -    | free | interrupted | interrupted | interrupted: SIGHUP
  | hostfile |          | training  | close   | TERM, TERM | stopping      | end       | 129  | -    | free | -           | interrupted | interrupted: SIGHUP
  | hostfile |          | training  | abort   | TERM, TERM | aborted       | end       | 1    | -    | free | aborted     | aborted     | aborted: operator
  | hostfile | stalled  | training  | INT     | INT, INT   | stopping      | end       | 130  | -    | free | interrupted | interrupted | interrupted: SIGINT
  | hostfile |          | saving    | HUP     | TERM, TERM | stopping      | end       | 143  | -    | free | interrupted | interrupted | interrupted: SIGTERM
  | hostfile |          | between   | INT     | -          | ended         | -         | 130  | -    | free | interrupted | interrupted | interrupted: SIGINT
  | hostfile | dies     | training  | abort   | TERM, TERM | aborted       | -         | 1    | -    | free | aborted     | aborted     | aborted: incomplete
"""  # noqa: E501  One line per row keeps the rows comparable.


class Row(NamedTuple):
    quick: str
    command: str
    variant: str
    moment: str
    event: str
    ranks: str
    status: str
    then: str
    exit: str
    peer: str
    port: str
    console: str
    jobs: str
    report: str


ROWS = [Row(*map(str.strip, line.split("|"))) for line in TABLE.splitlines()[1:] if line]
