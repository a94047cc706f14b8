"""A Lightning project with a module, a data module and stock callbacks."""
