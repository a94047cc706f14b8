"""Forks ranks from an interpreter that has already imported torch (``--warm-restart``).

A rank that finds a conflict after ``init_process_group`` exits with 1. A promoted spare is an exception, because the
imports that it learned came from another rank. It asks the controller for a new round, which does not count toward
``--max-restarts``, and in which that host starts cold. All ranks resume from their last checkpoint, and the host
follows its own imports from then on. If the round does not end within 10 s, as when another host has finished, the rank
exits with 1.
"""
