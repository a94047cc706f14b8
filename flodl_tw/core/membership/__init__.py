"""Admission rules, the ledger (the list of admitted hosts) and the formed world."""
