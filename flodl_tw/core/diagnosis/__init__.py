"""Finds the cause of a failed or stalled round.

Read ``failure.py`` first, and then ``cause.py``. Evidence becomes a message in these steps:

1. On the agent, ``stderr.py`` and ``exit_record.py`` turn what a rank has written into a ``RankError``.
   ``native_errors.py`` reads torch's C++ log for them, and ``kernel_faults.py`` explains a failed GPU kernel.
2. ``signatures.py`` maps that error's text to symptoms, such as a lost peer. The rules decide from those, so a new
   wording in torch or NCCL needs only a row in ``SIGNATURES``.
3. On the controller, ``cause.py`` passes each ``RunFailure`` through its ``RULES``, and the result is the round's
   cause. The rules also weigh the connection test (``connectivity.py``) and the hardware (``host_faults.py``).
4. ``failure_text.py`` words the cause for the console, the status and the report.

A stall has no error to start from. ``progress.py`` measures the pause, and ``blame.py`` looks for a suspect.

Each ``Round`` owns an ``ExitTracker``, a ``WorldProgress``, the ``Evidence`` and a ``RoundCause``, which is the only
writer of the cause. ``core.run`` decides when to gather evidence, and what to do about the result.

The order of ``cause.RULES``
    Every rule runs, and receives the previous one's result. The rules before ``prefer_direct_evidence`` see the new
    failure. That rule chooses between it and the cause so far, because the first report often comes from a rank that
    only lost its peer. The remaining rules refine the choice. They run again when evidence arrives later, so they must
    be idempotent. A rule with nothing to add returns the same object, because callers detect a revision by identity.

The order of ``blame.RULES``
    The first verdict wins, so the rules go from the strongest evidence to the weakest. A verdict that names most ranks
    normally ends the search without a suspect, because a weaker rule would single out the healthy minority.

A failure that names a host can count toward its quarantine (``find_culprit``). ``RunFailure.is_certain`` is true by
default, so a rule that only guesses must clear it. The run record stores ``RunFailure`` and its parts by their field
names; see ``core.failover`` before renaming a field.
"""
