"""Tests that limit elapsed time or resident memory. ``make test-limits`` runs them one at a time."""
