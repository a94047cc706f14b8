"""Runs a host's ranks for one round, and reports on them to the controller.

``RoundRunner`` waits for WorldFormed and creates a ``WorkerGroup``, which owns these parts:

    ErrorReporter      finds each rank's error, and keeps the reports in order
    ForwardedSignals   forwards signals such as SIGUSR1, and reports them with the last rank's exit
    HangupWatcher      notices a rank that exits because of a forwarded SIGHUP
    ProgressReporter   sends progress, and handles the messages about stalls and hangs
    RankPauser         pauses the ranks while the host is cut off and may be replaced
    RankStarter        starts the ranks
    Responder          answers requests for stacks, output and GPU usage
    RollCallResponder  answers roll calls
    StepReporter       reads rank 0's step file
    StopAgreement      tells the controller when a stop ends, so that its ranks need not pause
    StopWatcher        finds the ranks that fail during a planned stop, and so may not have saved
    StuckRankKiller    kills a rank that does not exit after an uncaught exception
    TrainerWatcher     with ``--auto-resume``, kills the ranks that a failure has blocked; it outlives the group

The group starts in RUNNING. These events change its ``GroupState``:

RUNNING to FAILING
    A rank has exited with a code other than 0. The others keep running, because the controller decides what follows.
FAILING to AWAITING_DECISION
    The last process has exited, and the controller supports restarts.
RUNNING to AWAITING_RESULT
    The last process has exited, no rank has failed, and the controller is one that confirms results.
RUNNING to CONFIRMED
    ``Abort(UNNEEDED)`` has arrived after the last rank's exit, while output or other processes remain.
RUNNING or FAILING to RESTARTING
    RoundEnded has arrived. The group stops the ranks, and ignores their exit codes.
RUNNING, FAILING, CONFIRMED or RESTARTING to STOPPING
    ``stop`` was called, for example because of a signal, an Abort, a lost link or a process that could not start.
    A rank's earlier failure, or a confirmed success, remains the outcome.
AWAITING_DECISION or AWAITING_RESULT to DONE
    RoundEnded has arrived, or ``stop`` was called. Without a lease, the wait for a decision also has a timeout.
Any other state to DONE
    The last process has exited, and the group has nothing to wait for.

In DONE, ``WorkerGroup.done`` fires. If its result is RoundEnded, the agent checks the host, sends Ready, and waits for
the next world. Despite its name, ``Abort(UNNEEDED)`` means success once all local ranks have exited with 0.

The order of reports
    The controller takes Present, the reply to its roll call, to mean that the host has reported every exit so far. The
    group therefore sends a rank's error before its exit, and whichever of them it already knows before Present.

The queue (``ErrorReporter.call_in_order``)
    Reports normally leave at once. The first error about GPU memory or an invalid device waits for nvidia-smi, which
    may explain it. Later errors, exits, Present and the handling of the last process's exit queue behind it.

    ``ErrorReporter.release`` drains the queue. It runs when the query ends, in ``ErrorReporter.flush`` when Abort or
    RoundEnded arrives, and in ``WorkerGroup.stop``. The queued calls can change the group's state, even to DONE, so
    read the state only afterward.
"""
