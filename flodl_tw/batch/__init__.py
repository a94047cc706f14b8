"""``flodl-tw batch``: starts a launcher on each node of a Slurm batch job, and ends or requeues the job.

Read ``verdict.py`` first, and then ``cli/batch.py``, which builds the parts.

    verdict      decides between COMPLETED, FAILED and a requeue, without I/O
    supervisor   waits for ``srun``, stops the training at a signal, carries out the verdict, and notifies of it
    allocation   reads the job's nodes from Slurm's variables
    commands     the ``srun`` commands of the launchers and of the watchdog
    step         the ``srun`` process
    result       the message in which the controller's launcher says how the training ended
    slurm_job    asks Slurm about the job, and requeues or cancels it
    extra_run    keeps a job that has ended from training in the extra run of some releases
    watchdog     requeues the job if its first node dies

Neither ``srun``'s status nor the result decides alone. ``srun`` also fails after a node's death or an OOM kill that the
training has survived, and a program may exit with 0 after it has only saved.
"""
