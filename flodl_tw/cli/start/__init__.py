"""The steps that the commands which start ranks share. ``plan_host`` gives each agent its devices and GPU checks."""
