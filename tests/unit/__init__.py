"""Tests without processes or sockets. Apart from ``hostile``, the directories mirror ``flodl_tw``."""
