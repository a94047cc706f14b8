"""The base class for tests of the dashboard in a real Chromium."""

from __future__ import annotations

import unittest

from flodl_tw.core.tokens import format_dashboard_url
from tests.loopback.agents import AgentTestCase
from tests.loopback.process import LOOPBACK, shared, until
from tests.support.browser import Browser, find_skip_reason

REMOTE_NAME = "head.example"
"""The browser resolves this name to loopback, but the controller treats it as remote."""


@unittest.skipIf(find_skip_reason(), find_skip_reason() or "")
class PageTestCase(AgentTestCase):
    def setUp(self) -> None:
        self.browser = shared(self, lambda: Browser(f"--host-resolver-rules=MAP {REMOTE_NAME} {LOOPBACK}"))

    def show(self, address: str, view_key: str | None = None) -> None:
        """Open the page and wait until it is live."""
        self.address = address
        self.browser.driver.get(f"http://{address}/" if view_key is None else format_dashboard_url(address, view_key))
        self.wait_for_text("live", "#live")

    def text(self, selector: str) -> str:
        return str(self.browser.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector))

    def wait_for_text(self, text: str, selector: str = "body") -> None:
        try:
            until(lambda: text in self.text(selector), text)
        except AssertionError:
            self.fail(f"{text!r} is not in {selector}: {self.text(selector)!r}")

    def assert_no_console_errors(self) -> None:
        self.assertEqual([line for line in self.browser.console_messages() if self.address in line], [])

    def click(self, selector: str) -> None:
        """Click through WebDriver, which requires a visible element."""
        self.browser.driver.find_element("css selector", selector).click()

    def press(self, *keys: str) -> None:
        from selenium.webdriver import ActionChains

        ActionChains(self.browser.driver).send_keys(*keys).perform()
