"""Debian's fence_ipmilan switches a server's power through a BMC that OpenIPMI simulates."""

from tests.support.pool import until
from tests.support.servers.guests import protected_guest, wait_for_failover
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from tests.support.servers.server import BMC_PASSWORD, BMC_USER

DEVICE = """\
["{uuid}"]
agent = "fence_ipmilan"
ip = "{address}"
username = "{user}"
password = "{password}"
lanplus = 1
"""


def test_a_frozen_server_is_powered_off_and_on_and_its_guest_fails_over_with_its_tpm(
    disposable_pool: ServerPool,
) -> None:
    pool, server = disposable_pool, disposable_pool.servers[0]
    (host,) = pool.call("host.get_by_name_label", server.name)
    uuid = pool.call("host.get_uuid", host)
    device = DEVICE.format(
        uuid=uuid, address=server.bmc_address, user=BMC_USER, password=BMC_PASSWORD
    )
    pool.native.run(
        "cd /etc/vmpool; cat >fence.toml; chown vmpool fence.toml; chmod 600 fence.toml; "
        """sed -i '1i fence_file = "/etc/vmpool/fence.toml"' master.toml""",
        stdin=device.encode(),
    )
    pool.native.restart_master()
    pool.wait_until_ready()
    guest = protected_guest(pool, vm_options=("--tpm",))
    until(
        lambda: pool.call("event.get_log", {"type": "FenceDeviceVerified"}),
        what="the pool trusts the fence device",
        timeout_s=OPERATION_TIMEOUT_S,
    )
    tick = guest.next_tick()

    server.pause()  # This also stops the server's watchdog.

    wait_for_failover(guest, tick)  # The start would fail without the TPM's stored state.
    assert "lab guest: TPM 2" in guest.output()
    assert not server.is_on
    pool.call("host.power_on", host)
    assert server.is_on
