"""A Python wrapper that runs the training script as its child."""

import subprocess
import sys
from pathlib import Path

sys.exit(subprocess.call([sys.executable, Path(__file__).with_name("manual.py")]))
