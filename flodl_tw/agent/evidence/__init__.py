"""Finds the changes in a host's hardware and kernel since a round began."""
