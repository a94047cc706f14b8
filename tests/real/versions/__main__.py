"""The entry point of ``make torch-versions``."""

import sys

from tests.real.versions.runner import main

sys.exit(main(sys.argv[1:]))
