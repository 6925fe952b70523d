"""An OpenTofu state that the provider of the last release has written."""

import subprocess
from dataclasses import replace
from pathlib import Path

from tests.support.lab.next_version import BASE_VERSION, CURRENT_VERSION
from tests.support.opentofu import Tofu, user_environment
from tests.support.released_pool import export_release
from tests.support.ssh_keys import SSH_KEY


def apply_with_release(directory: Path, provider: dict[str, str], host: str) -> Tofu:
    """Create an image, a network and a VM that runs on `host`, with files in a new directory."""
    code = export_release(BASE_VERSION, directory / "code")
    environment = user_environment(directory, directory) | {"PYTHONPATH": str(code)}
    tofu = Tofu(directory, environment, provider)
    _install_provider(tofu, BASE_VERSION)
    (image := directory / "disk.raw").write_bytes(b"boot".ljust(1 << 20, b"x"))
    vm = {
        "name": "shop",
        "image": "${vmpool_image.base.id}",
        "host": "${data.vmpool_host.home.id}",
        "memory_mib": 64,
        "disks": {0: {"size_gib": 1}, 1: {"size_gib": 1}},
        "nics": {0: {"network": "${vmpool_network.backend.id}"}},
        "tags": ["shop"],
        "settings": {"balance": "off"},
        "cloud_init": {"ssh_keys": [SSH_KEY], "address": "192.0.2.10/24"},
    }
    tofu.write(
        {
            "data.vmpool_host.home": {"name": host},
            "vmpool_image.base": {"file": str(image), "name": "base"},
            "vmpool_network.backend": {"name": "backend"},
            "vmpool_vm.shop": vm,
        }
    )
    tofu.run("init")
    assert "3 added" in tofu.run("apply")
    tofu.assert_empty_plan()
    return tofu


def assert_empty_plans(released: Tofu) -> None:
    """Check that neither the provider of the release nor that of this version plans a change."""
    released.assert_empty_plan()
    updated = replace(released, environment=user_environment(*2 * [released.directory]))
    _install_provider(updated, CURRENT_VERSION)
    updated.assert_empty_plan()


def _install_provider(tofu: Tofu, version: str) -> None:
    def vmpool(*words: str) -> str:
        argv = ["vmpool", *words]
        return subprocess.check_output(argv, env=tofu.environment, cwd=tofu.directory, text=True)

    assert version in vmpool("--version").split()
    vmpool("provider", "install")
