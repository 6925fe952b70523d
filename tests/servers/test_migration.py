"""Live migration of KVM guests whose disks are on NFS."""

from tests.support.servers.guests import lab_guest, temporary_guest
from tests.support.servers.pool import ServerPool


def test_a_guest_with_a_tpm_migrates_on_nfs(pool: ServerPool) -> None:
    with temporary_guest(pool, *lab_guest(pool), "--tpm") as guest:
        guest.start("s2")
        assert "lab guest: TPM 2" in guest.output()
        guest.migrate("s1")
        # AppArmor must let the agent reach the sockets of a confined QEMU.
        assert "connections_not_watched" not in pool.servers[1].run("journalctl -u vmpool-agent")


def test_a_large_disk_keeps_its_caches_after_a_snapshot_and_a_migration(pool: ServerPool) -> None:
    with temporary_guest(pool, *lab_guest(pool), "--disk=512GiB") as guest:
        guest.start("s1")
        guest.command("snapshot", "before")
        guest.migrate("s2")
        source, destination = pool.servers
        xml = destination.run(f"virsh dumpxml {guest.uuid}")
        assert xml.count("<metadata_cache>") == 2
        assert "freePageReporting='on'" in xml
        assert "metadata_cache.not_sized" not in source.run("journalctl --unit=vmpool-agent")
