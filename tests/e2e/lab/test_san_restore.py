"""A pool restore recovers the guests on a SAN, whose volumes have changed since the backup (I47).

The hosts are User Mode Linux machines with real iSCSI, multipath, LVM, libvirt and QEMU.
"""

import shutil
from pathlib import Path

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from tests.support.cli import run_vmpool
from tests.support.linux.san_pool import SERVER, SanPool, running_san_pool, wait_until
from vmpool.machine.config.one_machine import MASTER_SERVICE, NATS_SERVER

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]


def vmpool(pool: SanPool, *words: str) -> None:
    directory = pool.files.directory
    login = ("--server", SERVER, "--password-file", str(directory / "password"))
    run_vmpool(directory / "client", *login, *words)


def lose_master_and_restore(pool: SanPool, backup: Path, config: str) -> None:
    for name, state in ((MASTER_SERVICE, "master"), (NATS_SERVER, "nats")):
        pool.kill_service(name)
        shutil.rmtree(directory := pool.files.directory / "master/var/lib/vmpool" / state)
        directory.mkdir()
    pool.start_service(NATS_SERVER)
    vmpool(pool, "pool", "restore", str(backup), "--yes", "--config", config)
    pool.start_service(MASTER_SERVICE)
    pool.wait_for_master()


def test_guests_keep_every_record_after_backups_a_snapshot_a_revert_and_a_move(
    tmp_path: Path,
) -> None:
    with running_san_pool(tmp_path) as pool:
        sr, second = pool.create_sr(), pool.create_sr(1)
        running, halted = (pool.create_guest(name, sr) for name in ("running", "halted"))
        config = str(pool.files.directory / "master/etc/vmpool/master.toml")
        vmpool(pool, "pool", "backup", str(backup := tmp_path / "pool.tar.gz"), "--config", config)

        pool.call("VM.revert", pool.call("VM.snapshot", halted.vm, "empty", []))
        for guest, host in zip((running, halted), pool.san.hosts, strict=True):
            pool.call("VM.start_on", guest.vm, pool.host_ref(host), False, False)
            guest.wait_until_writing()
        (store := tmp_path / "store").mkdir()
        for options in (("--new",), ()):
            vmpool(pool, "backup", "run", "--to", str(store), "--vm", "running", *options)
        vmpool(pool, "vdi", "migrate", running.vdi, "--sr", second)
        for guest in (running, halted):
            pool.call("VM.snapshot", guest.vm, "before an update", [])
            guest.wait_until_writing()
        pool.call("VM.hard_shutdown", halted.vm)

        lose_master_and_restore(pool, backup, config)

        def kinds() -> set[str]:
            return {entry["kind"] for entry in pool.call("pool.get_restore_report")}

        wait_until(lambda: kinds() == {"adopted", "leftover", "security"}, "all disks are verified")
        running.wait_until_writing()
        assert running.boot_count() == 1
        pool.call("VM.hard_shutdown", running.vm)
        for guest in (running, halted):
            pool.call("VM.start", guest.vm, False, False)
            guest.wait_until_writing()
            assert guest.problems() == []
