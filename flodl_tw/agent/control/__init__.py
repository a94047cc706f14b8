"""The agent's control connection: joining a run, and staying in it."""
