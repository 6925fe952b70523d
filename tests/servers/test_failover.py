"""A protected guest restarts on the other server when its own loses power."""

from tests.support.servers.guests import protected_guest, wait_for_failover
from tests.support.servers.pool import ServerPool


def test_a_guest_with_a_tpm_fails_over_after_a_power_cut(disposable_pool: ServerPool) -> None:
    guest = protected_guest(disposable_pool, vm_options=("--tpm",))
    tick = guest.next_tick()
    disposable_pool.servers[0].cut_power()
    wait_for_failover(guest, tick)  # The start would fail without the TPM's stored state.
    assert "lab guest: TPM 2" in guest.output()
