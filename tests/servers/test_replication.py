"""Replication of a running KVM guest between the local storage of two hosts."""

from tests.support.servers.guests import MARK, lab_guest, temporary_guest, unique_name
from tests.support.servers.pool import ServerPool


def test_a_replica_follows_the_writes_of_a_running_guest(disposable_pool: ServerPool) -> None:
    pool = disposable_pool  # The SRs remain.
    directory = f"/srv/{unique_name('local')}"
    srs = []
    for server in pool.servers:
        server.run(f"mkdir {directory}")
        host = pool.vmpool("host-list", f"name-label={server.name}", "--minimal")
        options = (f"host-uuid={host}", f"device-config:location={directory}")
        srs.append(pool.vmpool("sr-create", f"name-label={directory}", "type=file", *options))
    with temporary_guest(pool, *lab_guest(pool), f"--sr={srs[0]}") as guest:
        guest.start("s1")
        for _ in ("full", "incremental"):
            tick = guest.next_tick()
            guest.command("replicate", "--to=s2", f"--sr={srs[1]}", "--wait")
            marks = pool.servers[1].run(f"grep -rahoP '{MARK} \\K\\d+' {directory}")
            assert max(map(int, marks.split())) >= tick
        guest.command("replicate", "--stop", "--destroy-replica", "--yes")
