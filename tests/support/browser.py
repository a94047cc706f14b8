"""The system's Chromium, driven by Selenium, for tests and screenshots."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

INSTALL_HINT = "apt-get install chromium chromium-driver"
_FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars", "--disable-lcd-text"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)


def find_skip_reason() -> str | None:
    """Return the reason that no browser is available, or None."""
    absent = [name for name in ("chromium", "chromedriver") if shutil.which(name) is None]
    return f"no {' and no '.join(absent)}: {INSTALL_HINT}" if absent else None


class Browser:
    """A headless browser with a temporary profile."""

    def __init__(self, *flags: str, traced: bool = False) -> None:
        from selenium import webdriver
        from selenium.webdriver.chrome.service import Service

        self._profile = tempfile.TemporaryDirectory(prefix="flodl-tw-", ignore_cleanup_errors=True)
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium") or ""
        # Chromium's sandbox does not start as root.
        for flag in (
            *_FLAGS,
            *flags,
            f"--user-data-dir={self._profile.name}",
            *(["--no-sandbox"] * (os.geteuid() == 0)),
        ):
            options.add_argument(flag)
        options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL" if traced else "OFF"})
        if traced:
            options.add_experimental_option("perfLoggingPrefs", {"traceCategories": "toplevel"})
        self.driver = webdriver.Chrome(options, Service(shutil.which("chromedriver")))

    def run(self, script: str, *arguments: Any) -> Any:
        """Run a script in the page and return its result."""
        return self.driver.execute_script(script, *arguments)

    def command(self, name: str, **parameters: Any) -> Mapping[str, Any]:
        """Send a DevTools protocol command."""
        response: Mapping[str, Any] = self.driver.execute_cdp_cmd(name, parameters)
        return response

    def console_messages(self) -> list[str]:
        """Return console messages since the last call, such as script errors and CSP violations."""
        return [entry["message"] for entry in self.driver.get_log("browser")]

    def longest_task(self) -> float:
        """Return the CPU milliseconds of the longest task on pages unloaded since the last call."""
        messages = (json.loads(entry["message"])["message"] for entry in self.driver.get_log("performance"))
        tasks = [each["params"].get("tdur", 0) for each in messages if each["method"] == "Tracing.dataCollected"]
        return max(tasks) / 1000

    def cpu_secs(self) -> float:
        """Return the CPU seconds used by the browser's live processes."""
        ticks, found = 0, [self.driver.service.process.pid]
        for pid in found:
            try:
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    found += map(int, (thread / "children").read_text().split())
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
            except OSError:
                continue
        return ticks / os.sysconf("SC_CLK_TCK")

    def close(self) -> None:
        self.driver.quit()
        self._profile.cleanup()
