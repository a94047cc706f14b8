"""Suites that run real components, such as PyTorch, Slurm and sshd. Each has its own make target."""
