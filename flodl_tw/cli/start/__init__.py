"""Steps shared by the commands that start ranks: ``join``, ``run`` and ``launch``. ``start`` is in ``operator.py``."""
