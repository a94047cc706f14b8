"""Runs the same jobs under torchrun and ``flodl-tw launch``, and compares everything that can be observed."""
