"""Address classification, and endpoint parsing and formatting."""

from __future__ import annotations

import unittest

from flodl_tw.core.addresses import DEFAULT_PORT, Address, classify, format_endpoint, parse_backend, parse_endpoint

# socket address, normalized text, loopback, private
ADDRESSES = (
    ("126.255.255.255", "126.255.255.255", False, False),
    ("127.0.0.0", "127.0.0.0", True, True),
    ("127.0.0.1", "127.0.0.1", True, True),
    ("127.255.255.255", "127.255.255.255", True, True),
    ("128.0.0.0", "128.0.0.0", False, False),
    ("9.255.255.255", "9.255.255.255", False, False),
    ("10.0.0.0", "10.0.0.0", False, True),
    ("10.255.255.255", "10.255.255.255", False, True),
    ("11.0.0.0", "11.0.0.0", False, False),
    ("172.15.255.255", "172.15.255.255", False, False),
    ("172.16.0.0", "172.16.0.0", False, True),
    ("172.31.255.255", "172.31.255.255", False, True),
    ("172.32.0.0", "172.32.0.0", False, False),
    ("192.167.255.255", "192.167.255.255", False, False),
    ("192.168.0.0", "192.168.0.0", False, True),
    ("192.168.255.255", "192.168.255.255", False, True),
    ("192.169.0.0", "192.169.0.0", False, False),
    ("169.253.255.255", "169.253.255.255", False, False),
    ("169.254.0.0", "169.254.0.0", False, True),
    ("169.254.255.255", "169.254.255.255", False, True),
    ("169.255.0.0", "169.255.0.0", False, False),
    ("100.63.255.255", "100.63.255.255", False, False),
    ("100.64.0.0", "100.64.0.0", False, True),
    ("100.127.255.255", "100.127.255.255", False, True),
    ("100.128.0.0", "100.128.0.0", False, False),
    ("0.0.0.0", "0.0.0.0", False, False),
    ("192.0.2.1", "192.0.2.1", False, False),
    ("198.17.255.255", "198.17.255.255", False, False),
    ("198.18.0.0", "198.18.0.0", False, True),
    ("198.19.255.255", "198.19.255.255", False, True),
    ("198.20.0.0", "198.20.0.0", False, False),
    ("239.255.255.255", "239.255.255.255", False, False),
    ("240.0.0.0", "240.0.0.0", False, True),
    ("255.255.255.254", "255.255.255.254", False, True),
    ("8.8.8.8", "8.8.8.8", False, False),
    ("::", "::", False, False),
    ("::1", "::1", True, True),
    ("0:0:0:0:0:0:0:1", "::1", True, True),
    ("::2", "::2", False, False),
    ("fe7f:ffff::", "fe7f:ffff::", False, False),
    ("fe80::", "fe80::", False, True),
    ("fe80::1%eth0", "fe80::1%eth0", False, True),
    ("febf:ffff::1", "febf:ffff::1", False, True),
    ("fec0::", "fec0::", False, False),
    ("fbff::", "fbff::", False, False),
    ("fc00::", "fc00::", False, True),
    ("fdff:ffff::1", "fdff:ffff::1", False, True),
    ("fe00::", "fe00::", False, False),
    ("2001:db8::1", "2001:db8::1", False, False),
    ("2001:DB8:0::1", "2001:db8::1", False, False),
    ("2606:4700::1111", "2606:4700::1111", False, False),
    ("::ffff:127.0.0.1", "127.0.0.1", True, True),
    ("::ffff:7f00:1", "127.0.0.1", True, True),
    ("::ffff:10.1.2.3", "10.1.2.3", False, True),
    ("::ffff:100.64.0.1", "100.64.0.1", False, True),
    ("::ffff:198.19.0.1", "198.19.0.1", False, True),
    ("::ffff:240.10.0.1", "240.10.0.1", False, True),
    ("::ffff:8.8.8.8", "8.8.8.8", False, False),
    ("::127.0.0.1", "::7f00:1", False, False),
)
NO_ADDRESS = ("", "localhost", "gpu-a", "127.1", "10.0.0.256", "1.2.3.4:80", "[::1]", ":::", "010.0.0.1")
ENDPOINTS = (
    ("10.0.0.1", 29500, "10.0.0.1:29500"),
    ("gpu-a", 0, "gpu-a:0"),
    ("::1", 29500, "[::1]:29500"),
    ("fe80::1%eth0", 1, "[fe80::1%eth0]:1"),
)
BACKENDS = (
    ("tcp:10.0.0.9:7001", ("10.0.0.9", 7001)),
    ("tcp:gpu-a:1", ("gpu-a", 1)),
    ("tcp:[fd00::1]:7001", ("fd00::1", 7001)),
    (r"tcp:fd00\:\:1:65535", ("fd00::1", 65535)),
    ("unix:/run/c.sock", "/run/c.sock"),
    ("unix:" + "x" * 107, "x" * 107),
)
NO_BACKENDS = (
    ("", "neither tcp nor unix"),
    ("off", "neither tcp nor unix"),
    ("tls:a:1", "neither tcp nor unix"),
    ("tcp:", "'' has no valid host"),
    ("tcp:a", "'a' has no port"),
    ("tcp:a:", "'a:' has an invalid port ''"),
    ("tcp:a:-1", "'a:-1' has an invalid port '-1'"),
    ("tcp:a:0", "'a:0' has an invalid port '0'"),
    ("tcp::5", "':5' has no valid host"),
    ("tcp:a b:5", "'a b:5' has no valid host"),
    ("unix:", "0 bytes"),
    ("unix:a\0b", "no NUL"),
    ("unix:" + "x" * 108, "108 bytes; it must have 1 to 107"),
)


class TestAddresses(unittest.TestCase):
    def test_loopback_and_private_ranges(self) -> None:
        for host, formatted, loopback, private in ADDRESSES:
            with self.subTest(host):
                self.assertEqual(classify(host), Address(formatted, loopback, private))

    def test_non_numeric_address_is_rejected(self) -> None:
        for host in NO_ADDRESS:
            with self.subTest(host), self.assertRaises(ValueError):
                classify(host)

    def test_endpoint_brackets_ipv6(self) -> None:
        for host, port, formatted in ENDPOINTS:
            with self.subTest(host):
                self.assertEqual(format_endpoint(host, port), formatted)


VALID_ENDPOINTS = (
    ("gpu-a", ("gpu-a", DEFAULT_PORT)),
    ("gpu-a:1", ("gpu-a", 1)),
    ("gpu-a.example.:65535", ("gpu-a.example.", 65535)),
    ("10.0.0.1:29500", ("10.0.0.1", 29500)),
    ("10.0.0.1:00080", ("10.0.0.1", 80)),
    ("::1", ("::1", DEFAULT_PORT)),
    ("2001:db8::1:2950", ("2001:db8::1:2950", DEFAULT_PORT)),
    ("[::1]", ("::1", DEFAULT_PORT)),
    ("[::1]:1", ("::1", 1)),
    ("[fe80::1%eth0]:1", ("fe80::1%eth0", 1)),
    ("bücher.example:1", ("bücher.example", 1)),
    ("a" * 253 + ":1", ("a" * 253, 1)),
    # URLs pasted from a browser or curl.
    ("http://127.0.0.1:29500/", ("127.0.0.1", 29500)),
    ("HTTP://gpu-a:1/state.json?x#y", ("gpu-a", 1)),
    ("http://[fd00::1]:1", ("fd00::1", 1)),
    ("http://127.0.0.1/", ("127.0.0.1", 80)),
)
NO_ENDPOINT = (
    ("", "'' has no valid host"),
    (":29500", "':29500' has no valid host"),
    ("10.0.0.1:29500:", "'10.0.0.1:29500:' has several colons"),
    ("2001:db8::1:29500", "'2001:db8::1:29500' has several colons"),
    ("[]:1", "'[]:1' has no valid host"),
    ("gpu a:1", "'gpu a:1' has no valid host"),
    ("gpu-a\n:1", "'gpu-a\\n:1' has no valid host"),
    ("gpu\u2003a:1", "'gpu\\u2003a:1' has no valid host"),
    ("https://a:1", "'https://a:1' requires TLS: add --tls-pin or --tls-ca"),
    ("tcp://gpu-a:1", "'tcp://gpu-a:1' is not an http"),
    ("http://", "'http://' has no valid host"),
    ("http://[fd00::1/", "'http://[fd00::1/' has no valid host"),
    ("http://gpu-a:x/", "'http://gpu-a:x/' has an invalid port 'x'"),
    ("gpu-a/x", "'gpu-a/x' has no valid host"),
    ("a" * 254, f"{'a' * 254!r} has no valid host"),
    ("[::1:1", "'[::1:1' is missing the closing ]"),
    ("[::1]29545", "'[::1]29545' is missing the colon"),
    ("gpu-a:", "'gpu-a:' has an invalid port ''"),
    ("gpu-a:0", "'gpu-a:0' has an invalid port '0'"),
    ("gpu-a:65536", "'gpu-a:65536' has an invalid port '65536'"),
    ("gpu-a:-1", "'gpu-a:-1' has an invalid port '-1'"),
    ("gpu-a:1.0", "'gpu-a:1.0' has an invalid port '1.0'"),
    ("gpu-a:１", "'gpu-a:１' has an invalid port '１'"),
    ("gpu-a:000080", "'gpu-a:000080' has an invalid port '000080'"),
    ("[::1]:", "'[::1]:' has an invalid port ''"),
    ("[::1]:x", "'[::1]:x' has an invalid port 'x'"),
)


class TestEndpointParsing(unittest.TestCase):
    def test_port_is_optional(self) -> None:
        for text, expected in VALID_ENDPOINTS:
            with self.subTest(text):
                self.assertEqual(parse_endpoint(text), expected)

    def test_default_port_can_be_overridden(self) -> None:
        self.assertEqual(parse_endpoint("gpu-a", 1337), ("gpu-a", 1337))
        self.assertEqual(parse_endpoint("gpu-a:1", 1337), ("gpu-a", 1))

    def test_https_url_is_accepted_with_tls(self) -> None:
        self.assertEqual(parse_endpoint("https://gpu-a:39500/", tls=True), ("gpu-a", 39500))
        self.assertEqual(parse_endpoint("HTTPS://gpu-a", tls=True), ("gpu-a", 443))
        self.assertEqual(parse_endpoint("gpu-a", tls=True), ("gpu-a", DEFAULT_PORT))

    def test_invalid_endpoint_is_rejected(self) -> None:
        for text, error in NO_ENDPOINT:
            with self.subTest(text), self.assertRaises(ValueError) as caught:
                parse_endpoint(text)
            self.assertIn(error, str(caught.exception))

    def test_formatted_endpoint_round_trips(self) -> None:
        for host, port, formatted in ENDPOINTS:
            if port:
                with self.subTest(host):
                    self.assertEqual(parse_endpoint(formatted), (host, port))

    def test_backend_is_a_path_or_a_host_and_a_port(self) -> None:
        for text, backend in BACKENDS:
            with self.subTest(text):
                self.assertEqual(parse_backend(text), backend)

    def test_invalid_backend_is_rejected(self) -> None:
        for text, reason in NO_BACKENDS:
            with self.subTest(text), self.assertRaises(ValueError) as caught:
                parse_backend(text)
            self.assertIn(reason, str(caught.exception), text)
