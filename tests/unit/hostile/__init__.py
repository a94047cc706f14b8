"""Malformed and abusive input. ``make fuzz`` runs these tests with a larger ``HOSTILE``."""
