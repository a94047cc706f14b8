"""Starts a job's agents on other hosts with OpenSSH (``launch --hostfile`` and ``--cluster``)."""
