"""The state that lets a run survive lost connections and controller restarts (``--resume-timeout``).

Read ``session.py`` first. A session is a host's membership across connections. The state has these owners:

    HostSession      the controller's end of one session, which the run uses in place of the connection
    SessionRegistry  all sessions, which can outlive their run, and the hosts that the next world must wait for
    ClientSession    the agent's end: its unacknowledged frames, and the rounds that it has seen start and end
    Record           what the next controller reads; ``snapshot.py`` converts between its ``run`` and a live ``Run``

``controller/failover.py`` and ``agent/control/resumable_link.py`` add the timers and the I/O.

Save, then send
    A host must not act on a decision that the next controller would not know. In a resumable round, the assignments,
    GraceGranted, RoundEnded, Abort and the acknowledgment of a frame therefore wait until the record is on disk. Only
    Abort has a timeout, so that a run whose disk has failed can still end.

Capture, then commit
    The run continues while another thread writes the record. ``SessionRegistry.capture`` therefore returns copies, and
    a function to call after the write. That function sends only what those copies cover.

Repeated messages
    After a reconnection, each end resends what the other may have missed. The controller recognizes a repeat by its
    sequence number, and the agent by its round.

The lease and the fence
    A host stops its ranks when its lease runs out. If it leaves the run without saying that they have stopped, it is
    fenced: the next world waits for the lease, the grace period and a margin. The fence is set before the run learns of
    the departure, because the run may form the next world in the same call.

The stored format
    ``codec.py`` stores every dataclass that ``Record`` reaches by its field names, and every enum by its values. Most
    are in other packages, such as ``RunState``, ``Hello`` and ``RunFailure``. Unknown keys are ignored, so a renamed
    field silently takes its default, or makes the record unreadable if it has none. ``record.py`` has the rules.

The record's file
    ``STATE_DIR/PORT.failover/record.jsonl`` has mode 0600, because it holds each host's resume key; the token alone
    cannot resume a session. Steady training writes nothing. ``exclude`` and ``include`` are saved just after their
    reply, so a crash at that moment loses them.

Faults
    ``tests/unit/controller/failover/test_faults.py`` covers these:

    - Time without the controller never counts as a hang. Suspending the controller or the whole job for longer than
      the lease costs a restart, and the agents retry for ``--max-join-timeout``.
    - After a crash before or between rounds, the join window reopens with the same restart count.
    - A rank that fails meanwhile costs one restart, whose reported cause may not be the earliest failure.
    - If all ranks finish meanwhile, their agents exit with 0 once the controller confirms it, or with 1 after
      ``--max-join-timeout``.
    - The next world and the controller's exit wait for an unreachable spare, for up to the lease.
    - While the disk is full or hung, a new controller cannot start.
    - A controller with another protocol leaves the record untouched, and its own run, which is empty, waits for the
      fence. Commands such as ``abort`` apply to that run.
    - A changed ``--resume-timeout`` applies from the next round.
"""
