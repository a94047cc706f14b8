"""Tests that train a real flodl program. Run them with ``make flodl``."""
