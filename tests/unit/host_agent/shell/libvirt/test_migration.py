"""The migration parameters for libvirt match what the destination host admits."""

import errno
import os
import subprocess
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from unittest.mock import Mock

import libvirt
import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from host_agent.core.domains.images_xml import with_backing_chains
from host_agent.core.domains.migration_xml import with_console
from host_agent.core.domains.xml import DomainEmulation, domain_name, domain_xml
from host_agent.core.incoming_migration.calls import Procedure, read_call
from host_agent.core.incoming_migration.definitions import assert_expected, with_local_consoles
from host_agent.shell.libvirt.migration import keep_image_owners, migration_parameters
from host_agent.shell.libvirt.settings import MigrationTarget
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import VmMigrateFailed
from tests.support.lab.libvirt_calls import migration_call
from tests.unit.host_agent.core.incoming_migration.arrivals import (
    ARRIVAL,
    CONFIG,
    CONSOLE,
    DRIVER,
    VM,
    XML,
)

TARGET: Final = MigrationTarget(
    destination_uri="qemu+tls://10.0.0.2/system", migrate_uri="tcp://10.0.0.2"
)


@pytest.mark.parametrize("name", [domain_name(VM), "adopted"])
def test_a_guest_migrates_regardless_of_its_backing_chains(name: str) -> None:
    """As after a snapshot, a backup or a clone: the leader names only the disks, and the other host finds the rest."""
    running = with_backing_chains(XML, lambda file, _: [file, Path("/srv/vms/base.qcow2")])
    running = running.replace(domain_name(VM), name, 1)
    if name == "adopted":
        running = running.replace(CONSOLE, "/var/log/adopted.log")
    told = migration_parameters(running, name, VM, TARGET)
    # libvirt sends this at the end, in the place of the definition with which the guest was
    # started.
    kept = f"<qemu-migration>{told.pop(libvirt.VIR_MIGRATE_PARAM_PERSIST_XML)}</qemu-migration>"
    finished = {libvirt.VIR_MIGRATE_PARAM_DEST_NAME: domain_name(VM)}
    prepare = migration_call(Procedure.PREPARE, told)
    for data in (
        with_local_consoles(prepare, read_call(prepare, DRIVER), CONSOLE),
        migration_call(Procedure.FINISH, finished, kept),
    ):
        assert_expected(read_call(data, DRIVER), ARRIVAL, CONSOLE)


def test_only_one_device_of_an_adopted_guest_gets_the_console_log() -> None:
    """virtlogd refuses to open a file twice, which would fail the migration."""
    devices = "".join(
        f'<{tag} type="{kind}"><log file="/var/log/{number}.log"/></{tag}>'
        for number, (tag, kind) in enumerate(
            [("serial", "pty"), ("serial", "pty"), ("channel", "unix")]
        )
    )
    domain = fromstring(with_console(f"<domain><devices>{devices}</devices></domain>", CONSOLE))
    logs = [[log.attrib for log in device] for device in domain.iterfind("devices/*")]
    assert logs == [[{"file": CONSOLE, "append": "on"}], [], []]


@pytest.mark.parametrize(("is_shared", "owner"), [(True, b"+7:+8"), (False, b"+0:+0")])
def test_libvirt_does_not_return_an_exported_image_to_root(
    tmp_path: Path, owner: bytes, *, is_shared: bool
) -> None:
    image, attribute = tmp_path / "a.qcow2", "trusted.libvirt.security.dac"
    image.touch()
    try:
        os.chown(image, 7, 8)
        os.setxattr(image, attribute, b"+0:+0")
    except OSError:
        pytest.skip("requires root and extended attributes")
    disk = DiskConfig(device="vda", source=str(image), format="qcow2", is_shared=is_shared)
    emulation = DomainEmulation(driver="qemu", accelerator="kvm")
    keep_image_owners(domain_xml(replace(CONFIG, disks=(disk,)), emulation), "vm")
    assert os.getxattr(image, attribute) == owner


def test_qemu_keeps_its_access_if_libvirt_has_lost_its_record_of_the_owner() -> None:
    with TemporaryDirectory(dir="/var/tmp") as directory:
        os.chmod(directory, 0o711)
        (image := Path(directory, "a.qcow2")).touch(0o600)
        try:
            os.chown(image, 7, 8)
        except OSError:
            pytest.skip("requires root")
        disk = DiskConfig(device="vda", source=str(image), format="qcow2", is_shared=True)
        emulation = DomainEmulation(driver="qemu", accelerator="kvm")
        for _ in range(2):
            keep_image_owners(domain_xml(replace(CONFIG, disks=(disk,)), emulation), "vm")
        os.chown(image, 0, 8)
        write = partial(subprocess.call, ["truncate", "--size=1", image], group=8, extra_groups=())
        assert [write(user=user) == 0 for user in (7, 9)] == [True, False]


def test_a_migration_is_refused_only_if_libvirt_would_return_an_image_to_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (image := tmp_path / "a.qcow2").touch()
    disk = DiskConfig(device="vda", source=str(image), format="qcow2", is_shared=True)
    emulation = DomainEmulation(driver="qemu", accelerator="kvm")
    xml = domain_xml(replace(CONFIG, disks=(disk,)), emulation)
    monkeypatch.setattr(os, "setxattr", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    keep_image_owners(xml, "vm")
    monkeypatch.setattr(os, "getxattr", lambda *_: b"+7:+8")
    with pytest.raises(VmMigrateFailed, match="No space left"):
        keep_image_owners(xml, "vm")
