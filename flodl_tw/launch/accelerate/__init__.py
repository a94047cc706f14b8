"""Accepts ``accelerate launch ...`` in place of a script.

That command turns its options and its configuration file into environment variables and torchrun's options. A child
process lets it do so, once on each host, and an ordinary launch follows. flodl-tw thus needs no copy of its rules.

For one GPU or the CPU, accelerate runs the script as a *plain process*, without torchrun. That becomes a world of one
rank, which lacks the variables of distributed training. It sees every GPU that ``gpu_ids`` or the environment allows,
and keeps ``TORCHELASTIC_RUN_ID``, so a script that trusts ``is_torchelastic_launched()`` misses ``RANK``. Accelerate
ignores ``main_process_port`` for it, so the controller takes a free port. A range in ``--nnodes`` is refused, so a
spare needs a separate controller with ``--target-ranks 1 --spare-ranks 1``.

    command   recognizes the command, and replaces it with the script
    options   decides which of accelerate's values apply
    query     runs the child, and reads its answer
    child     the child's program
"""
