"""Installs the provider and its Python packages into the user's plugin directory.

The packages stay outside vmpool's own environment, so that no service of a server can load gRPC.
The plugin is a script that is the same for all users and releases, because a configuration's lock
file records its checksum. It starts a second script, which has the path of this Python.
"""

import hashlib
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib import metadata
from pathlib import Path
from typing import Final

from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.progress import Progress

# The domain is reserved, so no registry can ever supply another program under this name.
SOURCE: Final = "vmpool.example/vmpool/vmpool"
VERSION: Final = "0.1.0"
PLUGIN_SCRIPT: Final = '#!/bin/sh\nexec "$HOME/.terraform.d/vmpool/run"\n'
COMMAND_TIMEOUT_S: Final = 900.0
_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
# In a checkout, and where the wheel installs its data files (pyproject.toml).
_LOCK_FILES: Final = (
    Path(__file__).parents[2] / "requirements/provider.txt",
    Path(sysconfig.get_path("data"), "share/vmpool/provider.txt"),
)


def install_provider(progress: Progress) -> Path:
    """Install or update the provider, and return the path of its plugin.

    Raises:
        OperationError: A package cannot be downloaded, or a file cannot be written.
    """
    root, machine = Path.home() / ".terraform.d", platform.machine()
    system = f"{sys.platform}_{_ARCHITECTURES.get(machine, machine)}"
    plugin = root / "plugins" / SOURCE / VERSION / system / f"terraform-provider-vmpool_v{VERSION}"
    # Without -P, Python would import modules from the directory of the configuration.
    starter = f"#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m vmpool.provider\n"
    with wrap_os_error(f"the provider cannot be installed in {root}"):
        if not has_packages():
            progress.notify("Downloading the provider's Python packages.")
            download_packages(package_directory())
        for path, text in ((root / "vmpool/run", starter), (plugin, PLUGIN_SCRIPT)):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755)
    return plugin


def has_packages() -> bool:
    """Return whether this process can import the pinned version of `tf`."""
    try:
        return f"\ntf=={metadata.version('tf')} " in _lock_file().read_text()
    except metadata.PackageNotFoundError:
        return False


def package_directory() -> Path:
    """Return the directory of the packages for this lock file and this version of Python."""
    digest = hashlib.sha256(_lock_file().read_bytes()).hexdigest()[:12]
    return Path.home() / ".terraform.d/vmpool" / f"{sys.implementation.cache_tag}-{digest}"


def download_packages(directory: Path) -> None:
    """Install the locked packages into `directory`, which exists only when it is complete."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory.parent) as work:
        # The environment of the Debian package has no pip.
        advice = "install the module venv for this Python"
        _run([sys.executable, "-I", "-m", "venv", f"{work}/pip"], advice)
        pip = [f"{work}/pip/bin/python", "-I", "-m", "pip", "install", "--quiet", "--no-input"]
        pip += ["--require-hashes", "--only-binary=:all:", f"--requirement={_lock_file()}"]
        advice = "check the access to PyPI, or set HTTPS_PROXY or PIP_INDEX_URL"
        _run([*pip, "--disable-pip-version-check", f"--target={work}/packages"], advice)
        shutil.rmtree(directory, ignore_errors=True)
        Path(work, "packages").rename(directory)


def _lock_file() -> Path:
    return next(filter(Path.exists, _LOCK_FILES), _LOCK_FILES[-1])


def _run(argv: list[str], advice: str) -> None:
    """Run a command whose error messages reach the user, and raise `advice` if it fails."""
    try:
        subprocess.run(argv, stdout=subprocess.DEVNULL, check=True, timeout=COMMAND_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        raise OperationError(
            f"the provider's Python packages cannot be installed: {advice}, and try again"
        ) from error
