"""Real guests overload a host: one of them moves, and keeps running.

The test takes 18 minutes, during which its guests use more than half of the machine's CPUs. Other
heavy work on the machine takes CPU time from them, and can make the test fail.
"""

import re
from typing import Final

import pytest

from deploy.lab.guest import real_guests_unavailable_reason
from tests.support.cli import vmpool
from tests.support.lab.guests import LabPool
from tests.support.pool import until

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]

MOVE_TIMEOUT_S: Final = 30 * 60.0
TICKS_AFTER_MOVE: Final = 60
# With more CPUs, the noise of the measurements is as large as the load of one guest.
CPUS_MAX: Final = 16


@pytest.mark.timeout(3_600)
def test_one_guest_leaves_an_overloaded_host_and_keeps_running(stage: LabPool) -> None:
    api, first, second = stage.api, stage.hosts["host1"], stage.hosts["host2"]
    cpus = len(api.host.get_host_CPUs(first))
    if not 2 <= cpus <= CPUS_MAX:
        pytest.skip(f"needs 2 to {CPUS_MAX} CPUs")
    # Each guest uses one CPU. The host is above the threshold with all guests, and below it with
    # one fewer.
    count = (cpus + 1) // 2 + 1
    vmpool(stage.pool, "pool", "set", "balance=auto", f"balance-above={(count - 0.5) / cpus:.3f}")
    guests = [stage.guest(f"burner{n}", PV_args="vmpool.burn=1") for n in range(count)]
    for guest in guests:
        api.VM.start_on(guest.vm, first, False, False)
        api.VM.add_to_other_config(guest.vm, "balance", "on")

    (moved,) = until(
        lambda: [guest for guest in guests if api.VM.get_resident_on(guest.vm) == second],
        what="a guest has moved",
        timeout_s=MOVE_TIMEOUT_S,
    )
    explanation = " ".join(vmpool(stage.pool, "why", api.VM.get_uuid(moved.vm)).stdout.split())
    assert re.search(r"host1 was \d+ % busy for 1\d minutes; host2 was at 0 %", explanation)

    moved.wait_for_output(
        rf"tick {moved.ticks()[-1] + TICKS_AFTER_MOVE} ", timeout_s=MOVE_TIMEOUT_S
    )
    assert moved.ticks().count(1) == 1
    alerts = [alert["name"] for alert in api.message.get_all_records().values()]
    assert (alerts.count("VM_MIGRATED"), alerts.count("HOST_OVERLOADED")) == (1, 0)
    for guest in guests:
        api.VM.hard_shutdown(guest.vm)
