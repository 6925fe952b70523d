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
PROGRAMS: Final = {
    "id": "true",
    "sleep": "true",
    "timeout": "true",
    "systemctl": '[ "$1" != is-active ]',
}
HOST: Final = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="install.sh needs root")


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


def write_host(root: Path, settings: str = "") -> Path:
    """Write the configuration of a host and of its libvirt, and return the latter's file."""
    write_private(root / "etc/vmpool/agent.toml", f'host_uuid = "{HOST}"\n'.encode())
    write_private(file := root / "etc/libvirt/libvirtd.conf", settings.encode())
    return file


@needs_root
@pytest.mark.parametrize("before", ["", '#host_uuid = "0"', ' host_uuid="cloned"\nlog_level = 3\n'])
def test_libvirt_has_the_hosts_uuid_until_a_purge(tmp_path: Path, before: str) -> None:
    file = write_host(tmp_path, before)
    for _ in range(2):
        run_below(tmp_path, "deploy/install.sh", "--libvirt")
        assert re.findall(r'(?m)^ *host_uuid *= *"(.*)"', file.read_text()) == [HOST]
    run_below(tmp_path, "deploy/package/postrm", "purge")
    assert file.read_text() == before


@needs_root
@pytest.mark.parametrize(
    ("virsh", "status", "restarts"),
    [
        ("echo '<uuid>board</uuid>'", "<blockjobs active='no'/>", True),
        ("echo '<uuid>board</uuid>'", "<job type='none' async='migration in'/>", False),
        (f"echo '<uuid>{HOST}</uuid>'", "", False),
        ("exit 124", "", False),
    ],
)
def test_only_an_idle_libvirt_with_another_uuid_is_restarted(
    tmp_path: Path, virsh: str, status: str, *, restarts: bool
) -> None:
    write_host(tmp_path)
    run_below(tmp_path, "deploy/install.sh", "--libvirt")
    write_private(tmp_path / "run/libvirt/qemu/guest.xml", status.encode())
    systemctl = f'touch {tmp_path}/$1; [ "$1" != is-active ] || [ "$3" = libvirtd.service ]'
    for name, script in {"timeout": virsh, "systemctl": systemctl}.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")

    run_below(tmp_path, "deploy/install.sh", "--libvirt")

    assert (tmp_path / "restart").exists() == restarts


def test_the_settings_of_libvirt_survive(disk: PluggedDisk) -> None:
    write_host(disk.mount_point)
    configure = partial(run_below, disk.mount_point, "deploy/install.sh", "--libvirt")
    assert_files_durable(disk, configure)


def test_a_purge_does_not_lose_the_previous_certificates(disk: PluggedDisk) -> None:
    root = disk.mount_point
    write_private(root / "etc/pki/before-vmpool/CA/cacert.pem", b"the administrator's own")
    disk.flush()

    run_below(root, "deploy/package/postrm", "purge")

    disk.restart(capture_metadata(disk))
    assert (root / "etc/pki/CA/cacert.pem").read_bytes() == b"the administrator's own"
