"""The table of ways to stop a job, and the code that runs its rows."""
