"""The controller and the agent in containers, under service managers and on full disks."""
