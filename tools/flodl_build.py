"""Build ``examples/flodl`` for machines without a GPU, and print the program's path.

libtorch comes from torch's wheel and flodl from cargo. Both stay in a cache
directory outside the checkout. The first build takes several minutes; after
that, only a changed example is compiled. Requires x86-64 Linux, cargo and a
C++ compiler.

A rank of unmodified flodl requires a GPU, so the build patches four lines in a
copy of flodl: ranks use the CPU and do not pin memory.

usage: flodl_build.py
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

FLODL_VERSION = "0.8.0"
TORCH_VERSION = "2.9.1"
EXAMPLE = Path(__file__).resolve().parent.parent / "examples" / "flodl"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "flodl-tw", f"flodl-{FLODL_VERSION}")
# The wheel's libtorch_cpu.so links to two small CUDA libraries, which load without a driver.
WHEELS = (f"torch=={TORCH_VERSION}", "nvidia-cuda-runtime-cu12==12.8.90", "nvidia-cuda-cupti-cu12==12.8.90")
LIBRARIES = ("libtorch_cpu.so", "libc10.so", "libgomp.so.1", "libcudart.so.12", "libcupti.so.12")
CPU_PATCH = (
    ("src/distributed/cluster.rs", r"(?<=ranks\[idx\], Device::)CUDA\([^)]*\)", "CPU", 2),
    ("src/distributed/ddp_run/orchestrator/rank_entry.rs", r"\.and_then\([^()]*pin_memory\(\)\)", "", 2),
)
"""Each entry is a file, a pattern, its replacement and the expected number of matches."""
TIMEOUT_SECS = 3600


class BuildError(Exception):
    """The example cannot be built."""


def get_program_path() -> Path:
    """Return where the program for the current sources is cached. It may not exist yet."""
    digest = hashlib.sha256(repr((WHEELS, CPU_PATCH)).encode())
    for path in sorted([*EXAMPLE.glob("Cargo.*"), *EXAMPLE.glob("src/**/*.rs")]):
        digest.update(path.read_bytes())
    return CACHE / "bin" / digest.hexdigest()[:12] / "train"


def run(*argv: str | Path, environ: dict[str, str] | None = None) -> str:
    """Run a command and return its standard output. Raise BuildError if it fails."""
    result = subprocess.run(argv, env=environ, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_SECS, check=False)
    if result.returncode:
        raise BuildError(f"`{shlex.join(map(str, argv))}` exited with {result.returncode}; see its output above")
    return result.stdout


def fetch_libtorch() -> Path:
    """Unpack libtorch's headers and CPU libraries into the cache, and return their directory."""
    libtorch = CACHE / f"libtorch-{TORCH_VERSION}"
    if libtorch.exists():
        return libtorch
    with tempfile.TemporaryDirectory(dir=CACHE) as staging:
        # This release has no wheel for Python 3.15, and libtorch is the same in each of the others.
        options = ("--quiet", "--no-deps", "--only-binary=:all:", "--python-version=3.14", f"--dest={staging}")
        run(sys.executable, "-m", "pip", "download", *options, *WHEELS)
        lib = Path(staging, "torch", "lib")
        lib.mkdir(parents=True)
        for path in Path(staging).glob("*.whl"):
            with zipfile.ZipFile(path) as wheel:
                for name in wheel.namelist():
                    if name.startswith("torch/include/"):
                        wheel.extract(name, staging)
                    elif Path(name).name in LIBRARIES:
                        Path(wheel.extract(name, staging)).rename(lib / Path(name).name)
        # flodl links to libtorch.so, and the wheel's own would load all of CUDA.
        (lib / "libtorch.so").symlink_to("libtorch_cpu.so")
        lib.parent.rename(libtorch)
    return libtorch


def apply_cpu_patch(source: Path) -> None:
    """Patch flodl's source in place. Raise BuildError unless exactly the expected lines match."""
    for name, pattern, replacement, expected in CPU_PATCH:
        path = source / name
        text, count = re.subn(pattern, replacement, path.read_text("utf-8") if path.exists() else "")
        if count != expected:
            raise BuildError(
                f"the CPU patch matches {count} lines of flodl's {name} instead of {expected}; "
                "update CPU_PATCH in tools/flodl_build.py for this version of flodl"
            )
        path.write_text(text, "utf-8")


def fetch_patched_flodl() -> Path:
    """Copy flodl's source into the cache, patch it, and return its directory."""
    metadata = run("cargo", "metadata", "-q", "--locked", "--format-version=1", f"--manifest-path={EXAMPLE}/Cargo.toml")
    package = next(package for package in json.loads(metadata)["packages"] if package["name"] == "flodl")
    digest = hashlib.sha256(repr((package["version"], CPU_PATCH)).encode())
    patched = CACHE / f"source-{digest.hexdigest()[:12]}"
    if not patched.exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as staging:
            source = Path(staging, "flodl")
            shutil.copytree(Path(package["manifest_path"]).parent, source)
            apply_cpu_patch(source)
            source.rename(patched)
    return patched


def compile_example(flodl: Path, libtorch: Path) -> Path:
    """Compile a copy of the example, because patching a dependency rewrites Cargo.lock. Return the executable."""
    crate = CACHE / "crate"
    shutil.rmtree(crate, ignore_errors=True)
    # shutil.copy sets new modification times, so cargo never reuses the build of another checkout.
    shutil.copytree(EXAMPLE, crate, ignore=shutil.ignore_patterns("target"), copy_function=shutil.copy)
    # Linking every library directly, with an rpath, lets the program run without LD_LIBRARY_PATH.
    linker = [f"-rpath={libtorch}/lib", "--no-as-needed", *(f"-l:{name}" for name in LIBRARIES)]
    run(
        *("cargo", "rustc", "-q", "--release", f"--manifest-path={crate}/Cargo.toml", f"--target-dir={CACHE}/target"),
        *("--config", f"patch.crates-io.flodl.path={json.dumps(str(flodl))}"),
        *("--", f"-Clink-arg=-Wl,{','.join(linker)}"),
        environ=os.environ | {"LIBTORCH_PATH": str(libtorch)},
    )
    return CACHE / "target" / "release" / "train"


def build() -> Path:
    """Return the program's path, building it if necessary."""
    program = get_program_path()
    if program.exists():
        return program
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        raise BuildError(f"{platform.machine()} {sys.platform} is not supported; use x86-64 Linux")
    for tool, package in (("cargo", "Rust 1.100 or later"), ("c++", "g++")):
        if shutil.which(tool) is None:
            raise BuildError(f"{tool} is not on PATH; install {package}")
    program.parent.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            print(f"building examples/flodl in {CACHE}", file=sys.stderr)
            compile_example(fetch_patched_flodl(), fetch_libtorch()).rename(program)
    return program


if __name__ == "__main__":
    try:
        print(build())
    except (BuildError, OSError, subprocess.TimeoutExpired) as error:
        sys.exit(f"cannot build examples/flodl: {error}")
