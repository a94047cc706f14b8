"""Build stub CUDA libraries so that torch's wheel can be imported on a CPU-only machine.

Every stub function returns cudaErrorNoDevice, as a number or as text, and every variable is zero. The stubs contain no
CUDA code. Requires gcc, readelf and nm. After changing what a stub does, increase ``torch_env.STUBS_VERSION``.

usage: torch_stubs.py SITE_PACKAGES
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

NO_DEVICE = 100
"""cudaErrorNoDevice."""
NO_DEVICE_TEXT = "no CUDA-capable device is detected"
ERROR_STRINGS = {
    "cudaGetErrorName": "cudaErrorNoDevice",
    "cudaGetErrorString": NO_DEVICE_TEXT,
    "cudnnGetErrorString": NO_DEVICE_TEXT,
    "cusparseGetErrorString": NO_DEVICE_TEXT,
    "ncclGetErrorString": NO_DEVICE_TEXT,
    "ncclGetLastError": NO_DEVICE_TEXT,
    "nvrtcGetErrorString": NO_DEVICE_TEXT,
}
"""The functions that return a string. torch would dereference a number while it formats the error."""
VARIABLE_BYTES = 4096
"""The size of every stub variable. An undefined symbol does not record its real size."""
IGNORED_SYMBOLS = re.compile(r"_?Py|_ITM|__gmon|__cxa_finalize")
"""Symbols that are optional, or provided by the interpreter or loader."""


def output(*command: str) -> str:
    """Return a command's stdout, discarding its warnings about third-party files."""
    # In other locales, readelf translates the labels that this module searches for.
    environ = os.environ | {"LC_ALL": "C"}
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False).stdout


def symbols(library: str | Path) -> tuple[set[str], dict[str, str]]:
    """Return a library's defined symbols, and its undefined symbols with their versions."""
    defined: set[str] = set()
    undefined: dict[str, str] = {}
    for line in output("nm", "-D", str(library)).splitlines():
        *_, kind, name = line.split()
        base, _, version = name.partition("@")
        if kind == "U":
            undefined[base] = version.lstrip("@")
        elif kind not in "wv":
            defined.add(base)
    return defined, undefined


def find_variables(library: Path) -> set[str]:
    """Return a library's undefined symbols that refer to data."""
    table = output("readelf", "--wide", "--dyn-syms", str(library))
    return set(re.findall(r" OBJECT .* UND ([^@\s]+)", table))


def build_missing(site: Path) -> list[str]:
    """Build stubs for the missing libraries in ``torch/lib`` and return their names."""
    lib = site / "torch" / "lib"
    # Some Arm wheels keep OpenBLAS and other real libraries in torch.libs. A stub would hide them.
    found = [*lib.glob("*.so*"), *(site / "torch.libs").glob("*.so*"), *(site / "torch").glob("_C*.so")]
    libraries = [path for path in found if "caffe2_nvrtc" not in path.name and not path.is_symlink()]
    needed = {
        name for path in libraries for name in re.findall(r"NEEDED.*\[(.*?)\]", output("readelf", "-d", str(path)))
    }
    system = dict(re.findall(r"^\s+(\S+) .*=> (\S+)", output("/sbin/ldconfig", "-p"), re.MULTILINE))
    missing = sorted(needed - {path.name for path in libraries} - set(system))
    if not missing:
        return []
    defined = set().union(
        *(symbols(path)[0] for path in (*libraries, *(system[name] for name in needed & set(system))))
    )
    providers = {version: name for path in libraries for version, name in versions(path) if name in missing}
    stubs: dict[str, dict[str, set[str]]] = {name: defaultdict(set) for name in missing}
    for version, name in providers.items():
        stubs[name][version] = set()
    for path in libraries:
        for symbol, version in symbols(path)[1].items():
            if symbol not in defined and not IGNORED_SYMBOLS.match(symbol):
                known = version if version in providers else ""
                stubs[providers.get(version, missing[0])][known].add(symbol)
    variables = set().union(*map(find_variables, libraries))
    for name, by_version in stubs.items():
        build(lib / name, by_version, variables)
    return missing


def versions(library: Path) -> list[tuple[str, str]]:
    """Return the required symbol versions, each with the library that provides it."""
    found, file = [], ""
    for line in output("readelf", "-V", str(library)).splitlines():
        if of := re.search(r"File: (\S+)", line):
            file = of[1]
        elif version := re.search(r"Name: (\S+)\s+Flags", line):
            found.append((version[1], file))
    return found


def format_stub(identifier: str, symbol: str, *, is_variable: bool) -> str:
    """Return the C source that defines ``identifier`` and exports it as ``symbol``."""
    # The label only names the symbol. As an identifier, that name could be invalid, a macro or a compiler builtin.
    label = f'__asm__("{symbol}")'
    if is_variable:
        return f"_Alignas(16) char {identifier}[{VARIABLE_BYTES}] {label};\n"
    if text := ERROR_STRINGS.get(symbol):
        return f'const char *{identifier}(void) {label};\nconst char *{identifier}(void) {{ return "{text}"; }}\n'
    return f"int {identifier}(void) {label};\nint {identifier}(void) {{ return {NO_DEVICE}; }}\n"


def build(path: Path, by_version: dict[str, set[str]], variables: set[str]) -> None:
    """Build a library of stubs. The symbols that are not in ``variables`` are functions."""
    names = sorted(set().union(*by_version.values()))
    code = [format_stub(f"stub_{index}", name, is_variable=name in variables) for index, name in enumerate(names)]
    exports = [
        f"{version} {{ global: {''.join(f'{name}; ' for name in sorted(of))}}};"
        for version, of in sorted(by_version.items())
        if version
    ]
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "stubs.c")
        script = Path(directory, "versions")
        source.write_text("".join(code))
        script.write_text("\n".join(exports))
        command = ["gcc", "-shared", "-fPIC", "-nostdlib", "-o", str(path), str(source), f"-Wl,-soname,{path.name}"]
        subprocess.run([*command, *([f"-Wl,--version-script={script}"] if exports else [])], check=True)


if __name__ == "__main__":
    print(*build_missing(Path(sys.argv[1])))
