"""``tools/torch_stubs.py`` on a small imitation of torch's wheel, for this machine and for Arm."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tools.torch_env import STUBS
from tools.torch_stubs import NO_DEVICE

CROSS_COMPILER = "aarch64-linux-gnu-gcc"
FUNCTIONS = ("cudaMalloc", "_ZN4cuda4initEv", "cabs", "__atomic_load_16", "linux", "launch.cold", "cudaGetErrorString")
"""A plain name, a mangled name, two builtins, a macro, an invalid C identifier, and a function that returns text."""
VENDOR_LIBRARY = "libimitation-cuda.so.1"
# The sources include no headers, because the cross compiler's C library is a separate package.
DECLARATIONS = [f'int function_{index}(void) __asm__("{name}");' for index, name in enumerate(FUNCTIONS)]
VENDOR_SOURCE = [
    *DECLARATIONS,
    *(f"int function_{index}(void) {{ return 7; }}" for index in range(len(FUNCTIONS))),
    "int transport = 7;",
]
TORCH_SOURCE = [
    *DECLARATIONS,
    *(f"int call_{index}(void) {{ return function_{index}(); }}" for index in range(len(FUNCTIONS))),
    "extern int transport;",
    "int increment(void) { return ++transport; }",
]


@unittest.skipUnless(shutil.which("readelf") and shutil.which("nm"), "needs readelf and nm")
class StubTests(unittest.TestCase):
    def create_wheel(self, compiler: str) -> None:
        """Build ``libtorch.so``, and the library that it needs in ``torch.libs``. Make ``gcc`` run ``compiler``."""
        executable = shutil.which(compiler)
        if executable is None:
            self.skipTest(f"needs {compiler}")
        self.site = Path(tempfile.mkdtemp(prefix="flodl-tw-"))
        self.addCleanup(shutil.rmtree, self.site)
        (self.site / "gcc").symlink_to(executable)
        self.torch = self.site / "torch" / "lib" / "libtorch.so"
        self.stub = self.torch.with_name(VENDOR_LIBRARY)
        self.bundled = self.site / "torch.libs" / VENDOR_LIBRARY
        (self.site / "versions").write_text("CUDA_1 { cudaMalloc; transport; };")
        self.compile(self.bundled, VENDOR_SOURCE, "-Wl,--version-script=versions")
        self.compile(self.torch, TORCH_SOURCE, self.bundled, "-Wl,-rpath,$ORIGIN:$ORIGIN/../../torch.libs")

    def run_command(self, *argv: str | Path) -> str:
        environ = os.environ | {"PATH": os.pathsep.join((str(self.site), *os.get_exec_path()))}
        result = subprocess.run(argv, cwd=self.site, env=environ, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def compile(self, library: Path, lines: list[str], *arguments: str | Path) -> None:
        library.parent.mkdir(parents=True, exist_ok=True)
        (self.site / "source.c").write_text("\n".join(lines))
        flags = ("-shared", "-fPIC", "-nostdlib", f"-Wl,-soname,{library.name}")
        self.run_command("gcc", *flags, "-o", library, "source.c", *arguments)

    def build_stubs(self) -> list[str]:
        return self.run_command(sys.executable, STUBS, self.site).split()

    def call(self, function: str) -> int:
        """Call a function of ``libtorch.so`` in a new process, and return its result."""
        program = f"import ctypes, sys; print(ctypes.CDLL(sys.argv[1]).{function}())"
        return int(self.run_command(sys.executable, "-c", program, self.torch))

    def test_function_returns_no_device(self) -> None:
        self.create_wheel("gcc")
        self.bundled.unlink()
        self.assertEqual(self.build_stubs(), [VENDOR_LIBRARY])
        self.assertEqual(self.call("call_0"), NO_DEVICE)
        self.assertEqual(self.call("call_1"), NO_DEVICE)

    def test_error_string_is_text(self) -> None:
        self.create_wheel("gcc")
        self.bundled.unlink()
        self.build_stubs()
        program = (
            "import ctypes, sys; function = ctypes.CDLL(sys.argv[1]).cudaGetErrorString; "
            "function.restype = ctypes.c_char_p; print(function(100).decode())"
        )
        text = self.run_command(sys.executable, "-c", program, self.torch)
        self.assertEqual(text, "no CUDA-capable device is detected\n")

    def test_variable_is_zero_and_writable(self) -> None:
        self.create_wheel("gcc")
        self.bundled.unlink()
        self.build_stubs()
        self.assertEqual(self.call("increment"), 1)

    def test_bundled_library_is_not_replaced(self) -> None:
        self.create_wheel("gcc")
        self.assertEqual(self.build_stubs(), [])
        self.assertEqual(self.call("call_0"), 7)

    def test_symbol_versions_are_found_in_a_french_locale(self) -> None:
        self.create_wheel("gcc")
        self.bundled.unlink()
        with mock.patch.dict(os.environ, LC_ALL="C.UTF-8", LANGUAGE="fr"):
            self.build_stubs()
        self.assertIn("cudaMalloc@@CUDA_1", self.run_command("readelf", "--wide", "--dyn-syms", self.stub))

    def test_stubs_build_for_arm(self) -> None:
        self.create_wheel(CROSS_COMPILER)
        self.bundled.unlink()
        self.build_stubs()
        description = self.run_command("readelf", "--wide", "--file-header", "--dyn-syms", self.stub)
        self.assertIn("AArch64", description)
        self.assertRegex(description, "FUNC .* cudaMalloc@@CUDA_1")
        self.assertRegex(description, "OBJECT .* transport@@CUDA_1")
        self.compile(self.torch, TORCH_SOURCE, self.stub, "-Wl,--no-undefined")
