"""The state machine of a run and its rounds.

``Run`` receives all input and passes it to the part that owns the decision:

    JoinWindow        which hosts are admitted, and when a world forms
    RoundCycle        the transitions below
    FailureRecorder   a round's cause, through the rules in ``core.diagnosis``
    RestartPolicy     whether a failed round is followed by another
    OutagePolicy      how long the run waits for an unreachable host
    QuarantinePolicy  which hosts stay out of the next world
    Ending            the run's result

A run is in one of these states:

    OPEN ---> FORMING ---> TRAINING ---> DONE
     ^                        |
     +------- restart --------+          Any state before DONE can also lead to FAILED.

OPEN to FORMING
    The join window has enough hosts, and the barrier is clear.
FORMING to TRAINING
    The round has no holds, and every host has been sent its assignment.
TRAINING to OPEN
    The round has failed and a restart is left, or a restart was requested. Each host is sent RoundEnded.
TRAINING to DONE
    All ranks have exited with 0, and a roll call has confirmed that they finished.

A failure does not lead to the next round at once, because the first report is rarely the cause: when one rank dies,
its peers often report their broken connections first. Four mechanisms wait for what is still missing.

The roll call (``RollCaller``)
    Exit code 0 may mean "saved after SIGTERM", and a lost peer may be on a host that is leaving or dead. The controller
    therefore asks every host to reply. A link delivers in order, so a host that replies has already reported any
    departure or exit. A host that does not reply is eventually lost, and becomes the cause instead.

Holds (``Hold``)
    A hold delays one step of a round until work outside ``core`` has finished. Assignments wait for flodl's coordinator
    and for the run record. The decision about a failure waits for the connection test and for the hosts' reports on
    their hardware. ``Ending`` keeps a final failure pending for that long, so that the result names the real cause.

The barrier (``Barrier``)
    Two worlds of one job must never train at once, or both would write the same checkpoint. After a restart, the join
    window therefore stays open until each host has stopped its ranks and sent Ready, and each promoted spare has passed
    its check. A host that is overdue is disconnected. The barrier also applies the backoff between restarts.

The fence (``RoundCycle.fence``)
    A host whose link has broken cannot send Ready, but its ranks may still be running. Its agent or guardian stops them
    within their grace period, so the barrier waits for that long instead. With failover, it also waits for the lease.
    An unreachable host that can be replaced pauses its ranks before the controller gives up on it. Ranks that were
    already stopping do not pause, so ``OutagePolicy.fence_stop`` waits until their grace period has ended.

The ended round is kept until the next one forms. Reports that were in flight can still revise its cause, and with it
the quarantine.
"""
