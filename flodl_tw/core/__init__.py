"""Protocol and controller logic without I/O. Imports only the standard library, ``core`` itself and ``_compat``."""
