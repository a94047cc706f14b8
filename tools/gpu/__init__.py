"""Checks flodl-tw on a machine with an NVIDIA GPU, with the torch of the Python that runs this package.

    __main__.py   runs the cases, and prints their table
    cases.py      what each case runs, and what is right
    job.py        one job, with its output and its report
    machine.py    the GPUs and the frameworks
    stand_ins.py  replaces those, so that CI can run the cases without a GPU
    programs/     the ranks' programs

Every job has two hosts with one rank each. If the machine has only one GPU, they share it. NCCL allows that if their
``NCCL_HOSTID`` differs, and then connects them through sockets.

Apart from ``stand_ins.py``, this package needs only the standard library and flodl-tw's own dependencies.
"""
