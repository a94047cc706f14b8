"""Runs a host's ranks for one round, and reports on them to the controller."""
