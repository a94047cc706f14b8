"""``flodl-tw launch``: runs a torchrun command line on the agent and the controller.

Read ``Job.run`` in ``job.py`` first, and then ``cli/launch.py``, which builds its parts. Every node runs the same
command and has an agent. Unless the job uses a separate controller, one node also runs that, in the same process.

    Expansion        the script, and the variables and options that ``accelerate launch`` adds to it
    Rendezvous       torchrun's endpoint, node count and timeouts, for which ``slurm.py`` can supply defaults
    LocalController  the controller in this process, if any; ``run`` and jobs over ssh use it too
    Node             a ``LocalController`` that decides whether the controller belongs on this node
    Registration     the job's ID, and the entry through which ``status`` and ``report`` find it
    JobReporter      the final summary, ``report.txt`` and torchrun's error file

Starting
    ``record_attempt`` runs before the options are checked. Otherwise, after a mistyped command, ``flodl-tw report``
    would show the previous job's success.

Choosing the controller's node
    A job without an endpoint starts its controller at once, on a free port. Otherwise, the agent calls
    ``Node.prepare_connection`` before it connects. A node that has the endpoint's address, or that the options name as
    its host, then tries to bind the port. Whichever succeeds runs the controller, and its agent joins like any other.
    A node that has been admitted never starts a controller afterward, because that would run the job a second time.

Signals
    ``Job.handle_signal`` records a signal before the agents act on it, so that the report shows an interruption instead
    of blaming the ranks that exit. ``InProcessJob`` does the same for a SIGHUP that stops the agents.

Ending
    The local agents finish first. Unless a signal has stopped this node, its controller then stays up until the run
    ends, because other nodes may still be training. The report comes last, since stopping the controller can be what
    gives the run its result. Under Slurm, the result also goes to ``flodl-tw batch``, if that has started the step.
    That then sends the last notification of ``--notify``, which is otherwise the launcher's last act.
"""
