"""The ``flodl-tw`` commands."""
