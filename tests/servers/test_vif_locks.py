"""VIF locks with Debian's kernel, nftables and AppArmor."""

from host_agent.core.networks.frame_rules import LOCK_TABLE
from tests.support.pool import until
from tests.support.servers.guests import POLL_INTERVAL_S, lab_guest, temporary_guest
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from tests.support.servers.server import Server


def wait_for_lock(server: Server, mac: str) -> None:
    until(
        lambda: mac in server.run(f"nft list table {LOCK_TABLE}"),
        what=f"{server.name} has loaded the lock",
        timeout_s=OPERATION_TIMEOUT_S,
        interval_min_s=POLL_INTERVAL_S,
    )


def test_a_lock_with_ipv6_is_loaded_and_follows_its_guest(pool: ServerPool) -> None:
    with temporary_guest(pool, *lab_guest(pool), "--network=br0") as guest:
        (vif,) = guest.call("get_VIFs")
        pool.call("VIF.set_ipv4_allowed", vif, ["192.0.2.66"])
        pool.call("VIF.set_ipv6_allowed", vif, ["2001:db8::66"])
        pool.call("VIF.set_locking_mode", vif, "locked")
        mac, (first, second) = pool.call("VIF.get_MAC", vif).lower(), pool.servers
        guest.start(first.name)
        wait_for_lock(first, mac)
        guest.migrate(second.name)
        wait_for_lock(second, mac)
