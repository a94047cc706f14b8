"""The ``flodl-tw`` commands. ``join`` imports Twisted late, so that GPU detection overlaps with the import."""
