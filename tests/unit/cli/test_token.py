"""Tests for creating tokens and TLS key pairs with ``flodl-tw token``."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import secrets
import shlex
import socket
import stat
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from cryptography import x509

from flodl_tw.cli import main as cli
from flodl_tw.cli.token import format_instructions
from flodl_tw.config.token_file import create_token_file, read_token_file
from flodl_tw.core.tls import ServerTls
from flodl_tw.net.tls_context import ServerIdentity
from tests.support.certificates import read_pin

TOKEN = "00112233445566778899aabbccddeeff"


class TokenTestCase(unittest.TestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temporary.cleanup)
        self.directory = Path(temporary.name)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.directory)

    def run_main(self, *argv: str) -> tuple[int, str, str]:
        with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
            status = cli.main(("token", *argv))
        return status, out.getvalue(), err.getvalue()

    def refused(self, path: str, status: int = 2) -> str:
        """Return the error line and assert that no file was created."""
        before = sorted(os.listdir(self.directory))
        found, out, err = self.run_main(path)
        self.assertEqual((found, out, err.count("\n")), (status, "", 1), err)
        self.assertEqual(sorted(os.listdir(self.directory)), before)
        return err.removesuffix("\n")


class CreationTests(TokenTestCase):
    def test_file_is_private_regardless_of_umask(self) -> None:
        for umask in (0o000, 0o022, 0o077, 0o777):
            with self.subTest(umask=oct(umask)):
                path = self.directory / f"{umask:o}.token"
                kept = os.umask(umask)
                try:
                    status, _, err = self.run_main(str(path))
                finally:
                    os.umask(kept)
                self.assertEqual((status, err), (0, ""))
                self.assertEqual(stat.S_IMODE(path.lstat().st_mode), 0o600)
                self.assertRegex(path.read_text(), r"\A[0-9a-f]{32}\n\Z")

    def test_file_is_private_from_creation(self) -> None:
        modes: list[int] = []
        token_hex = secrets.token_hex

        def record_mode(count: int) -> str:
            modes.append(stat.S_IMODE(os.stat("run.token").st_mode))
            return token_hex(count)

        kept = os.umask(0)
        opened = os.open
        try:
            with (
                mock.patch.object(os, "open", side_effect=opened) as opens,
                mock.patch.object(secrets, "token_hex", record_mode),
            ):
                create_token_file("run.token")
        finally:
            os.umask(kept)
        flags, mode = opens.call_args.args[1:]
        self.assertEqual((flags & (os.O_CREAT | os.O_EXCL), mode), (os.O_CREAT | os.O_EXCL, 0o600))
        self.assertEqual(modes, [0o600])

    def test_tokens_are_unique_and_readable(self) -> None:
        for name in ("a", "b"):
            self.assertEqual(self.run_main(name)[0], 0)
        self.assertNotEqual(read_token_file("a"), read_token_file("b"))
        self.assertEqual(read_token_file("a").hex() + "\n", Path("a").read_text())

    def test_prints_path_and_commands(self) -> None:
        status, out, err = self.run_main()
        name = socket.gethostname()
        self.assertEqual((status, err), (0, ""))
        self.assertIn(
            "controller: flodl-tw controller --token-file run.token --target-ranks 2\n"
            f"each host: flodl-tw join {name}:29500 --token-file run.token -- PROGRAM\n",
            out,
        )
        self.assertIn(f"{self.directory}/run.token", out)
        self.assertNotIn(Path("run.token").read_text().strip(), out)

    def test_output_and_help_explain_launch(self) -> None:
        self.assertRegex(self.run_main()[1], r"flodl-tw launch.*: export FLODL_JOIN_TOKEN=\$\(cat run.token\)\n")
        with contextlib.redirect_stdout(io.StringIO()) as out, self.assertRaises(SystemExit):
            cli.main(("token", "--help"))
        self.assertRegex(out.getvalue(), "launch needs one only if .* home")

    def test_path_is_shell_quoted(self) -> None:
        for path in ("a b", "it's", "$HOME;", "*"):
            with self.subTest(path):
                _, launch, _, controller, worker = format_instructions(path, "fd00::1")
                self.assertEqual(shlex.split(launch.partition("$(")[2].removesuffix(")")), ["cat", path])
                self.assertEqual(shlex.split(controller)[-4:-2], ["--token-file", path])
                self.assertEqual(
                    shlex.split(worker)[2:],
                    ["flodl-tw", "join", "[fd00::1]:29500", "--token-file", path, "--", "PROGRAM"],
                )


class RefusedTests(TokenTestCase):
    def test_existing_path_is_untouched(self) -> None:
        Path("file").write_text("mine\n")
        Path("file").chmod(0o644)
        Path("directory").mkdir()
        Path("to-nothing").symlink_to("nothing")
        Path("to-file").symlink_to("file")
        os.mkfifo("pipe")
        expected = "already exists"
        for path in ("file", "directory", "pipe", "to-nothing", "to-file"):
            with self.subTest(path):
                self.assertIn(f"flodl-tw: FILE {path}: {expected}", self.refused(path))
        self.assertEqual((Path("file").read_text(), stat.S_IMODE(os.stat("file").st_mode)), ("mine\n", 0o644))
        self.assertEqual(os.readlink("to-nothing"), "nothing")

    def test_invalid_path(self) -> None:
        Path("file").touch()
        for path, reason in (
            ("", "No such file or directory"),
            ("none/run.token", "No such file or directory"),
            ("file/run.token", "Not a directory"),
            ("x" * 300, "File name too long"),
        ):
            with self.subTest(path[:20]):
                line = self.refused(path)
                name = f"FILE {path}" if path else "FILE"
                expected = f"flodl-tw: {name}: cannot create the file ({reason})"
                self.assertIn(expected, line)

    def test_unwritable_directory_exits_2(self) -> None:
        for number in (errno.EROFS, errno.EACCES):
            with self.subTest(number), mock.patch.object(os, "open", side_effect=OSError(number, os.strerror(number))):
                self.assertIn(f"cannot create the file ({os.strerror(number)})", self.refused("run.token"))

    def test_full_disk_exits_1_without_partial_file(self) -> None:
        for number in (errno.ENOSPC, errno.EDQUOT):
            full = OSError(number, os.strerror(number))
            for module, call in ((os, "open"), (os, "fchmod"), (secrets, "token_hex")):
                with self.subTest(number, call=call), mock.patch.object(module, call, side_effect=full):
                    self.assertIn(
                        f"flodl-tw: FILE run.token: cannot create the file ({os.strerror(number)}); free some space",
                        self.refused("run.token", 1),
                    )

    def test_file_system_without_permissions(self) -> None:
        with mock.patch.object(os, "fchmod"), mock.patch.object(os, "open", _open_world_readable):
            self.assertIn("private files", self.refused("run.token"))

    def test_unprintable_or_token_like_name(self) -> None:
        problem = "the name is unprintable"
        for path, shown in (("a\nb", "'a\\nb'"), ("\udcff", "'\\udcff'"), (TOKEN, "(not shown)")):
            with self.subTest(shown):
                self.assertIn(f"flodl-tw: FILE {shown}: {problem}", self.refused(path))


class KeyPairTests(TokenTestCase):
    def test_prints_tls_options_and_matching_pin(self) -> None:
        status, out, err = self.run_main("--pki", "the keys")
        self.assertEqual((status, err), (0, ""))
        files = ServerTls("the keys/controller.pem", "the keys/controller.key")
        ServerIdentity(files)
        self.assertIn("--token-file run.token --tls-cert 'the keys/controller.pem' --tls-key 'the keys/cont", out)
        self.assertIn(f"--token-file run.token --tls-pin sha256:{read_pin(files.certificate)} -- PROGRAM", out)
        self.assertEqual(stat.S_IMODE(os.stat(files.key).st_mode), 0o600)

    def test_certificate_includes_local_and_extra_names(self) -> None:
        self.enterContext(mock.patch("socket.gethostname", return_value="node-a"))
        status, _, err = self.run_main("--pki", "keys", "--names", "gpu-head.example.org, 10.0.0.7,fd00::7,localhost")
        self.assertEqual((status, err), (0, ""))
        (certificate,) = x509.load_pem_x509_certificates(Path("keys/controller.pem").read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        self.assertEqual(
            [str(name.value) for name in names],
            ["node-a", "gpu-head.example.org", "10.0.0.7", "fd00::7", "localhost", "127.0.0.1", "::1"],
        )

    def test_invalid_name_creates_no_files(self) -> None:
        for names in ("a b", "http://a", "fe80::1%eth0", "ö"):
            _, _, err = self.run_main("--pki", "keys", "--names", names)
            self.assertIn(f"--names {names!r}: not a host name", err)
        self.assertIn("add --pki", self.run_main("--names", "a")[2])
        self.assertEqual(os.listdir(), [])

    def test_existing_token_is_kept(self) -> None:
        self.run_main()
        before = Path("run.token").read_text()
        status, out, err = self.run_main("--pki", "keys")
        self.assertEqual((status, err), (0, ""))
        self.assertIn(f"using token file {self.directory}/run.token", out)
        self.assertIn("--tls-pin sha256:", out)
        # An invalid token file or an existing key pair also leaves the token unchanged.
        self.assertEqual(self.run_main("keys/controller.pem", "--pki", "more")[0], 2)
        self.assertEqual(self.run_main("--pki", "keys")[0], 2)
        self.assertEqual(Path("run.token").read_text(), before)
        self.assertEqual(sorted(os.listdir()), ["keys", "run.token"])

    def test_existing_pair_is_kept_and_no_token_is_created(self) -> None:
        self.run_main("--pki", "keys")
        before = Path("keys/controller.key").read_bytes()
        status, out, err = self.run_main("other.token", "--pki", "keys")
        self.assertEqual((status, out), (2, ""))
        self.assertIn("--pki keys: cannot create the key and certificate (File exists)", err)
        self.assertEqual(sorted(os.listdir()), ["keys", "run.token"])
        self.assertEqual(Path("keys/controller.key").read_bytes(), before)


_open = os.open


def _open_world_readable(path: str, flags: int, mode: int = 0o777) -> int:
    """Emulate a file system that ignores permission modes."""
    descriptor = _open(path, flags, mode)
    os.chmod(path, 0o755)
    return descriptor
