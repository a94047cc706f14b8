"""The signals that ask a command to stop. Commands without a reactor import this too."""

import signal
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
