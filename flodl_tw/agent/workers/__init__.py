"""Starts and supervises rank processes.

Read ``processes.py`` first, and then the docstring of ``guardian.py``. ``agent.round`` decides when ranks start and
stop, and uses these parts to do so:

    Children      one round's processes: their output, their exits and the grace period
    RankMonitor   one round's connections to the probes in ``agent.rank_site``, for progress and stacks
    LogDirectory  the job's private subdirectory of ``--log-dir``, in which ``LogFiles`` keeps one round's output
    ErrorFiles    the directory in which one round's ranks record their exceptions
    Guardian      the handle, kept across rounds, on the process that stops the ranks if the agent dies or freezes

Each child leads its own Unix session, which is how its descendants are found. The agent and the guardian each keep a
list of these ``Sessions``. Add and remove them through ``Guardian``, which updates both. ``guardian.py`` and
``exec_wrapper.py`` run as scripts under ``python -I -S``, so they can import only the standard library.

Starting
    ``exec_wrapper.py`` creates the session and waits. The agent sends its ID to the guardian, and only then lets the
    program run. In the other order, killing the agent could leave a rank that nothing would stop.

Stopping
    The rank is signaled first. Its descendants get SIGTERM only after it exits, because it may need them to save a
    checkpoint; ``shells.py`` makes an exception for wrapper scripts. The servers of a container's image come last.
    After the grace period, the whole session gets SIGKILL. A second SIGTERM could interrupt the save, so the agent
    tells the guardian which ranks it has signaled, and the guardian tells the agent about signals that a scheduler has
    sent to the whole job. ``wrappers.py`` finds the wrappers that have kept the signal from their programs.

Leftovers
    A process that outlives its rank may be saving. ``leftovers.py`` has the rules for its SIGTERM, and
    ``write_watcher.py`` the test for writing. After a confirmed success, it is released without a signal, and
    ``output_relay.py`` takes over its output. ``detached.py`` finds those that have started their own sessions.

Exiting
    ``Child`` reads the rest of stderr before it reports an exit, because that text may be the only explanation. If the
    guardian stopped the rank, exit code 0 is reported as death by SIGTERM, since the training has not finished.
    ``Children.all_gone`` follows once the sessions are empty and the output is read. Both waits have a timeout.

Error files and source files can be on a mount that hangs. They are read in threads with a timeout, because a blocked
reactor would look like a frozen agent to the guardian and the controller.
"""
