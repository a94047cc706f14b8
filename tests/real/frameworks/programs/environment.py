"""Writes the rank's arguments and environment to ``rank-N.json``."""

import json
import os
import sys
from pathlib import Path

Path(f"rank-{os.environ.get('RANK', '0')}.json").write_text(json.dumps({"argv": sys.orig_argv, **os.environ}))
