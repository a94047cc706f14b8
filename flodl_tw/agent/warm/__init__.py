"""Forks ranks from an interpreter that has already imported torch (``--warm-restart``).

A rank that finds a conflict after ``init_process_group`` exits with 1. A promoted spare is an exception, because the
imports that it learned came from another rank. It asks the controller for a new round, which does not count toward
``--max-restarts``, and in which that host starts cold. All ranks resume from their last checkpoint, and the host
follows its own imports from then on. If the round does not end within 10 s, as when another host has finished, the rank
exits with 1.

The server leaves out a module whose import fails, initializes CUDA, leaves a thread or an open file, seeds a global
generator, or reads a variable that differs between ranks. The ranks import that module themselves. If it is torch,
every round is cold; UCX, for one, can start a thread unless ``UCX_VFS_ENABLE=n`` is set.

After conflicts in two rounds in a row, the host stays cold. ``flodl-tw restart`` makes one round cold, and resets that
decision and the list of modules that are left out.
"""
