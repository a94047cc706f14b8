"""A package with a trainer class, whose collectives are all in helper functions. It runs on Gloo or NCCL."""
