"""Checks of the project as a whole: layout, documentation, packaging, budgets and deployment."""
