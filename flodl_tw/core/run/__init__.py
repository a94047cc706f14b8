"""The state machine of a run and its rounds.

``Run`` receives all input and passes it to the part that owns the decision:

    JoinWindow        which hosts are admitted, and when a world forms
    check_command     whether a launcher is another job's
    RoundCycle        the transitions below
    FailureRecorder   a round's cause, through the rules in ``core.diagnosis``
    RestartPolicy     whether a failed round is followed by another
    OutagePolicy      how long the run waits for an unreachable host
    GracePolicy       how long the ranks have to save in a planned stop
    QuarantinePolicy  which hosts stay out of the next world
    RoundSignals      whether a forwarded signal explains the ranks' exit code 0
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
    All ranks have exited with 0, and a roll call has confirmed that they finished. Soon after a forwarded signal, this
    leads to FAILED instead, and the run is interrupted.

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

The fence (``Barrier.fence``)
    A host whose link has broken cannot send Ready, but its ranks may still be running. The barrier waits until they
    must have stopped instead. How the host was lost decides who sets that time:

    ``RoundCycle.fence``
        Its connection was reset. Its agent or guardian stops the ranks within their grace period.
    ``OutagePolicy.fence``
        The run gave up on it during an outage. Ranks that can be replaced have usually paused by then, and need no
        fence. Other ranks run until their agent gives up too.
    ``OutagePolicy.fence_stop``
        It was stopping its ranks, which therefore do not pause. The fence ends with their grace period.
    ``Run.handle_freeze``
        Its agent is frozen. The link stays open, and the guardian closes it once the ranks have exited.
    ``HostSession.fence_deadline``
        With failover, its ranks run until their lease and their grace period have ended.

    Each of these uses the longest grace period that the host has been sent (``Grants.get_max_grace``).

The ended round is kept until the next one forms. Reports that were in flight can still revise its cause, and with it
the quarantine.

The path of a rank's failure
----------------------------

1. The agent's ``WorkerGroup`` reports the rank's error and exit code, and waits in the state ``FAILING``.
2. ``FailureRecorder`` turns the report into a ``RunFailure``, from which ``core.diagnosis`` finds the round's cause.
3. ``RestartPolicy.evaluate`` decides whether the run fails or restarts, after a roll call if a host may be leaving.
   ``RoundCycle`` carries out a restart, and ``Ending`` holds a final failure until the evidence is in.
4. ``HostExaminer`` asks each agent's ``Collector`` what has changed on its host, and ``judge_changes`` decides whether
   a machine fault is the cause. The round ends once the hosts have replied, but a restart after a script's exception
   does not wait.
5. ``Announcer`` words the failure once, and sends it to every host's ``Console`` in a Notice frame.
6. Each agent stops its ranks, checks its health and sends Ready.
7. ``QuarantinePolicy`` decides which hosts stay out. ``JoinWindow`` selects among the others, and ``SpareChecks`` has
   the chosen spares check themselves again. The window closes once those have replied and no old rank can be running.

Guarantees
----------

These parts keep the four guarantees of ``docs/restarts.md``:

    Exit code 0          ``RoundCycle._confirm_exits``, with ``RollCaller``; ``RoundSignals`` after a forwarded signal
    Exit status          ``Round.confirm``: an agent exits with 0 only once the controller confirms it
    One world at a time  ``Barrier`` and its fences; on the host, ``RankPauser``, ``StopAgreement`` and the guardian
    A world forms        ``select_hosts``, and ``RestartPolicy.invite_replacement`` for hosts that must wait

Liveness
--------

These timers decide whether a host is alive, and when its ranks are gone. Each counts from the last contact, and has its
default value. Before changing one, check that the order still holds: a host must pause or kill its ranks before the
controller can form a world without it.

    Time              Side        Owner                 Action
    6.5 s             controller  OutageWatcher         Probes the machine, to tell an outage from a frozen agent
    9 s               controller  SilenceWatcher        Reports the host
    15 s              host        LauncherLink          Drops output that ssh cannot send, so that no rank blocks
    20 s              host        RankPauser            Pauses the ranks, if restarts or rearming allow another world
    24 s              host        guardian              Kills those ranks, if the agent did not pause them
    25 s              controller  should_give_up        Gives up, if the job can then restart or end
    25 s              both        the kernel            Closes a link that does not wait for outages
    30 s              controller  JoinProtocol          Treats the agent as frozen, if its machine responds
    30 s              host        guardian              Stops the ranks of a frozen agent
    30 s              host        LauncherLink          Stops an agent whose link goes through an ssh tunnel
    --outage-timeout  controller  should_give_up        Gives up on the host; the default is 300 s
    --outage-timeout  host        ContactWatcher        Gives up on the controller, and stops the ranks
    --resume-timeout  controller  HostSession           Expels the host, under failover
    --resume-timeout  host        RankLease, guardian   Stops the ranks, under failover

The pause, the guardian's kill and the controller's early decision count from the latest collective instead, if that is
later. The kernel counts from the first lost heartbeat, so it can take 5 s longer. TCP's back-off can delay either
side's ``--outage-timeout`` by up to 130 s (``compute_max_wait``). ``Fleet`` ends an ssh session after 40 s without a
keepalive, but never while the controller waits for the host.

Once both sides know that a host is stopping its ranks, they no longer pause. These timers then count from the end of
their grace period:

    0.5 s             host        StopAgreement         The agent has killed the ranks
    1.5 s             host        guardian              Kills them, if the agent is frozen or dead
    5 s               controller  KnownStops            Lets the next world form

The run continues if the controller's process is paused for a minute, the wall clock changes, or, without failover, a
disk is full or hung. If the controller's whole machine stands still, both sides treat that as an outage.

``docs/restarts.md`` lists the links that do not wait for outages. ``outage_policy`` traces the path of an outage, and
``core.failover`` that of a lease.
"""
