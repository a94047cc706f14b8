"""Starts a job's agents on other hosts with OpenSSH (``launch --hostfile`` and ``--cluster``).

These modules run on the launcher, in the controller's process. ``cli/ssh_launch.py`` assembles them:

    plan            turns the options into a controller's settings and a login per host
    client_config   reads the user's ssh configuration
    command         builds the ssh command, and explains its errors
    fleet           decides when to log in to each host, and when to disconnect it
    session         one login: the ssh process and its dialogue
    output          merges what the hosts print

These run on each host. ``bootstrap`` starts first, and replaces itself with ``cli/ssh_agent.py``, which uses the next
three:

    bootstrap       enters the job's directory and environment
    host            follows the launcher's signals and keepalives, and forwards the agent's messages
    previous_agent  waits until the ranks of the host's previous agent are gone
    earlier_launch  waits for the cut-off ranks of an earlier launch of the same command
    keepalive       a process of its own, which shows the launcher that the host is reachable

Both sides use ``records``, which defines their dialogue. It runs over ssh's standard streams. The agent then joins the
controller like any other, over a link of its own.
"""
