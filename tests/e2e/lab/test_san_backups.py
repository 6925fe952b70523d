"""Backups of a guest that keeps writing to its disk on a SAN.

The hosts are User Mode Linux machines with real iSCSI, multipath, LVM, libvirt and QEMU. The guest
runs on the second host, so that the first one must activate the volumes that it exports.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from shared.storage.luns import SHARED_GROUP_PREFIX
from tests.support.cli import run_vmpool
from tests.support.clients.xen_orchestra import BLOCK, XenOrchestra, blocks_in
from tests.support.http import sdk
from tests.support.lab.backups import digest
from tests.support.linux.san_pool import PASSWORD, SERVER, CheckingGuest, SanPool, running_san_pool
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
NAME: Final = "backed-up"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """A pool with one running guest."""

    pool: SanPool
    api: Any
    orchestra: XenOrchestra
    guest: CheckingGuest

    def disk_of(self, vm: str) -> str:
        (vbd,) = self.api.VM.get_VBDs(vm)
        return str(self.api.VBD.get_VDI(vbd))

    def stored_digest(self, snapshot: str) -> str:
        """Return the digest of a snapshot's base image, which qemu-img reads on the guest's host."""
        copy, vdi = self.pool.shared / "content", self.api.VDI
        group = SHARED_GROUP_PREFIX + self.api.SR.get_uuid(vdi.get_SR(snapshot))

        def convert() -> bool:
            path = f"/dev/{group}/{vdi.get_location(vdi.get_parent(snapshot))}"
            return not self.pool.san.hosts[1].run(f"qemu-img convert -U -O raw {path} {copy}").code

        until(convert, what="no merge changes the chain")
        return digest(copy.read_bytes())

    def vmpool(self, *words: str) -> None:
        directory = self.pool.files.directory
        login = ("--server", SERVER, "--password-file", str(directory / "password"))
        run_vmpool(directory / "client", *login, *words)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    with running_san_pool(tmp_path_factory.mktemp("san")) as pool, sdk(SERVER) as session:
        guest = pool.create_guest(NAME, pool.create_sr())
        pool.call("VDI.enable_cbt", guest.vdi)
        pool.call("VM.start_on", guest.vm, pool.host_ref(pool.san.hosts[1]), False, False)
        session.xenapi.login_with_password("root", PASSWORD)
        orchestra = XenOrchestra(session.xenapi, SERVER, session.handle)
        yield Stage(pool=pool, api=session.xenapi, orchestra=orchestra, guest=guest)
        assert guest.problems() == []


def test_an_incremental_backup_is_restored_unchanged(stage: Stage, tmp_path: Path) -> None:
    api = stage.api
    for options in (("--new",), ()):
        stage.guest.wait_until_writing()
        stage.vmpool("backup", "run", "--to", str(tmp_path), "--vm", NAME, *options)
    (snapshot,) = api.VM.get_snapshots(stage.guest.vm)
    expected, before = stage.stored_digest(stage.disk_of(snapshot)), set(api.VM.get_all())
    # The header of an incremental image has the offset of its backing file's name.
    assert sorted(any(x.read_bytes()[8:16]) for x in tmp_path.rglob("*.qcow2")) == [False, True]

    stage.vmpool("backup", "restore", NAME, "--from", str(tmp_path))

    (restored,) = set(api.VM.get_all()) - before
    content = stage.orchestra.get("/export_raw_vdi/", format="raw", vdi=stage.disk_of(restored))
    assert digest(content) == expected


def test_xen_orchestras_requests_read_every_changed_block(stage: Stage) -> None:
    orchestra, vm = stage.orchestra, stage.guest.vm
    first = stage.disk_of(orchestra.snapshot(vm, "full"))
    blocks = blocks_in(orchestra.get("/export_raw_vdi/", format="vhd", vdi=first))
    stage.guest.wait_until_writing()
    second = stage.disk_of(orchestra.snapshot(vm, "incremental"))

    changed = orchestra.read(second, orchestra.changed_blocks(first, second))

    count = int(stage.api.VDI.get_virtual_size(second)) // BLOCK
    content = b"".join((blocks | changed).get(number, bytes(BLOCK)) for number in range(count))
    assert 0 < len(changed) < count
    assert digest(content) == stage.stored_digest(second)
