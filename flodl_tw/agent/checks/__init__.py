"""Checks of a host's health, software and network before it trains."""
