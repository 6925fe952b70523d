"""File restore on a server, where the helper VM uses KVM and the server's own kernel."""

from pathlib import Path

from tests.support.linux.small_guest import make_disk
from tests.support.servers.guests import temporary_guest
from tests.support.servers.pool import ServerPool

# libguestfs builds its appliance at the first use.
RESTORE_TIMEOUT_S = 2_400.0


def test_a_file_is_restored_from_a_backup(disposable_pool: ServerPool, tmp_path: Path) -> None:
    pool = disposable_pool
    with temporary_guest(pool, str(make_disk(tmp_path)), verb="import") as guest:
        store = pool.share / guest.name
        store.mkdir()
        pool.vmpool("backup", "run", f"--vm={guest.name}", f"--to={store}", "--new")
    options = f"--from={pool.share_on_servers}/{guest.name} --to=. --close"
    restored = pool.servers[0].run(
        f"vmpool backup files {guest.name} sda/etc/app/app.conf {options} >&2; cat app.conf",
        timeout_s=RESTORE_TIMEOUT_S,
    )
    assert restored == "port = 80\n"
