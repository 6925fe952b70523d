"""A protected guest survives a restart of its agent while the host's libvirtd hangs.

See docs/design/host-health.md#stalled-storage.
"""

import signal
from typing import Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from shared.settings.ha_timeout import RECONNECT_MARGIN_S, TIMEOUT_S_MIN
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
TICKS_PER_S: Final = 5
# Much longer than a guest may run without a lease.
HANG_TICKS: Final = 3 * (TIMEOUT_S_MIN + RECONNECT_MARGIN_S) * TICKS_PER_S


def test_a_guest_keeps_running_if_its_agent_restarts_while_libvirtd_hangs(stage: LabPool) -> None:
    api, host = stage.api, stage.lab.hosts[0]
    api.pool.enable_ha([], {"timeout": str(TIMEOUT_S_MIN)})
    guest = stage.guest("survivor")
    api.VM.set_ha_restart_priority(guest.vm, "restart")
    api.VM.start_on(guest.vm, stage.hosts[host.name], False, False)
    guest.wait_for_output("tick 5 ")

    stage.lab.signal_libvirtd(host, signal.SIGSTOP)
    try:
        stage.pool.kill(host.name)
        ticks = len(guest.ticks()) + HANG_TICKS
        until(lambda: len(guest.ticks()) > ticks, what="the guest has outlived the HA timeout")
    finally:
        stage.lab.signal_libvirtd(host, signal.SIGCONT)

    assert api.event.get_log({"type": "HostDeclaredDead"}) == []
    assert guest.ticks() == sorted(guest.ticks()), "the guest was restarted"
    api.VM.hard_shutdown(guest.vm)
