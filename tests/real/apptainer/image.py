"""Install conda-forge's Apptainer, and build an image file without a registry.

The image has this machine's Python and shells, the packages of ``tools/framework_env.py``, and flodl-tw. They are all
under ``/usr`` in the image, so a process that loses the image's server cannot use the machine's copies instead.

usage: python -m tests.real.apptainer.image
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from tools import framework_env
from tools.conda import ensure_python
from tools.requirements import ROOT
from tools.torch_env import CACHE, BuildError

VERSION = "1.4.5"
PROGRAMS = CACHE / f"apptainer-{VERSION}" / "bin"
IMAGE = CACHE / "apptainer-image" / "train.sif"
TOOLS = ("bash", "sh", "env", "sleep", "hostname", "tr")
LIBRARY = f"lib/python{sysconfig.get_python_version()}"


def ensure_image():
    """Build the image, unless it has the checkout's source. Raise BuildError or SubprocessError on failure."""
    ensure_python(PROGRAMS.parent, f"apptainer={VERSION}")
    framework_env.ensure_environment()

    digest = hashlib.sha256()
    sources = (path for path in (ROOT / "flodl_tw").rglob("*") if path.is_file() and path.suffix != ".pyc")
    for path in (Path(__file__), ROOT / "constraints.txt", *sorted(sources)):
        digest.update(path.read_bytes())
    framework_env.build_if_outdated(IMAGE.parent, framework_env.REQUIREMENTS + digest.hexdigest(), _build)


def _build():
    shutil.rmtree(IMAGE.parent, ignore_errors=True)
    IMAGE.parent.mkdir()
    with tempfile.TemporaryDirectory(dir=IMAGE.parent) as directory:
        root = Path(directory, "root")
        _copy_programs(root)
        _install_packages(root)
        _copy_libraries(root)

        # Apptainer looks for mksquashfs on PATH. The default compression would take minutes.
        environ = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": directory, "APPTAINER_TMPDIR": directory}
        command = [PROGRAMS / "apptainer", "--quiet", "build", "--mksquashfs-args=-comp lz4", IMAGE, root]
        subprocess.run(command, env=environ, check=True)


def _copy_programs(root):
    programs = root / "usr/bin"
    programs.mkdir(parents=True)
    (root / "bin").symlink_to("usr/bin")
    for tool in TOOLS:
        shutil.copy(shutil.which(tool), programs)

    (root / "etc").mkdir()
    # Apptainer adds the user to these files, if they exist.
    (root / "etc/passwd").touch()
    (root / "etc/group").touch()

    shutil.copy(sys.executable, programs / "python")
    unused = shutil.ignore_patterns("site-packages", "test", "config-*", "*.opt-?.pyc")
    shutil.copytree(sysconfig.get_path("stdlib"), root / "usr" / LIBRARY, ignore=unused)


def _install_packages(root):
    packages = root / "usr" / LIBRARY / "site-packages"
    pip = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")
    subprocess.run([*pip, "install", "--root-user-action=ignore", "--target", packages, ROOT], check=True)
    script = (packages / "bin/flodl-tw").read_text()
    (root / "usr/bin/flodl-tw").write_text("#!/usr/bin/python\n" + script[script.index("import ") :])
    (root / "usr/bin/flodl-tw").chmod(0o755)

    def link_unless_present(source, target):
        if not os.path.exists(target):
            os.link(source, target)

    frameworks = framework_env.DIRECTORY / LIBRARY / "site-packages"
    shutil.copytree(frameworks, packages, copy_function=link_unless_present, dirs_exist_ok=True)


def _copy_libraries(root):
    """Copy the shared libraries that the image's files need, and the loader."""
    files = [*(root / "usr/bin").iterdir(), *root.rglob("*.so")]
    # A Python such as conda's has its own libraries, which it finds by a path relative to the original files.
    environ = os.environ | {"LD_LIBRARY_PATH": f"{sys.base_prefix}/lib"}
    listing = subprocess.run(["ldd", *files], env=environ, capture_output=True, text=True).stdout
    for name, path in set(re.findall(r"^\t(\S+) => (/\S+)", listing, re.M)):
        if not Path(path).is_relative_to(root):
            shutil.copy(path, root / "usr/lib" / name)

    loader = re.search(r"^\t/(\S*/ld-\S+)", listing, re.M)[1]
    (root / loader).parent.mkdir(exist_ok=True)
    shutil.copy(f"/{loader}", root / loader)


if __name__ == "__main__":
    try:
        ensure_image()
    except (BuildError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"no Apptainer image: {error}")
    print(f"Apptainer {VERSION}: {IMAGE}")
