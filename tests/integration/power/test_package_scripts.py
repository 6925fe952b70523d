"""The files that the package's scripts write during an update or a purge survive a power cut."""

import os
import re
import subprocess
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.integration.power.cuts import assert_files_durable, capture_metadata
from tests.source_files import ROOT
from tests.support.linux.power import PluggedDisk
from vmpool.machine.config.machine_files import write_private

SYSTEM_DIRECTORY: Final = re.compile(r"/(?:etc|opt|run|var)/")
# The users exist, and no service is running.
PROGRAMS: Final = {"id": "true", "timeout": "true", "systemctl": '[ "$1" != is-active ]'}


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory := tmp_path / "bin").mkdir()
    for name, script in PROGRAMS.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)


def run_below(root: Path, script: str, *arguments: str) -> None:
    """Run a script of the project, with its system directories moved below `root`."""
    text = (ROOT / script).read_text().replace("-g vmpool", "-g root")
    text = SYSTEM_DIRECTORY.sub(lambda found: f"{root}{found[0]}", text)
    subprocess.run(["bash", "-c", text, script, *arguments], check=True, timeout=120)


def test_the_units_of_an_update_survive(disk: PluggedDisk) -> None:
    root = disk.mount_point
    (root / "run/systemd/system").mkdir(parents=True)
    write_private(root / "etc/systemd/system/vmpool-nats.service", b"old")
    write_private(root / "opt/vmpool/deploy/systemd/vmpool-nats.service", b"new")

    update = partial(run_below, root, "deploy/package/postinst", "configure", "0.2.0")
    assert_files_durable(disk, update)


def test_the_locale_of_libvirt_survives(disk: PluggedDisk) -> None:
    configure = partial(run_below, disk.mount_point, "deploy/install.sh", "--libvirt")
    assert_files_durable(disk, configure)


def test_a_purge_does_not_lose_the_previous_certificates(disk: PluggedDisk) -> None:
    root = disk.mount_point
    write_private(root / "etc/pki/before-vmpool/CA/cacert.pem", b"the administrator's own")
    disk.flush()

    run_below(root, "deploy/package/postrm", "purge")

    disk.restart(capture_metadata(disk))
    assert (root / "etc/pki/CA/cacert.pem").read_bytes() == b"the administrator's own"
