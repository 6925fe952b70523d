"""A real guest sends hostile responses through QEMU's guest agent channel on a real host."""

import time
from typing import Final

import pytest

from shared.protocol.guest_limits import AGENT_REPORTS
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = NEEDS_REAL_GUESTS

BOOT_S_MAX: Final = 400.0
# The agents of this pool poll every 5 seconds, so this is about 20 polls.
OBSERVATION_S: Final = 100


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_hostile_guest_agent_is_rate_limited_and_causes_no_internal_error(stage: LabPool) -> None:
    api = stage.api
    guest = stage.guest("hostile", **stage.linux_fields("vmpool.agent=1 vmpool.hostile=1"))
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    guest.wait_for_output(r"tick 2 ", timeout_s=BOOT_S_MAX)

    def os_name() -> str:
        metrics = api.VM.get_guest_metrics(guest.vm)
        return str(api.VM_guest_metrics.get_os_version(metrics).get("name", ""))

    until(os_name, what="the pool has the responses that are UTF-8", timeout_s=60.0)
    names = set[str]()
    for _ in range(OBSERVATION_S):
        names.add(os_name())
        # Fixed delay: the sampling interval.
        time.sleep(1)
    assert 2 <= len(names) <= AGENT_REPORTS.burst
    assert all(name.isprintable() for name in names)
    assert "INTERNAL_ERROR" not in {x["name"] for x in api.message.get_all_records().values()}
    api.VM.hard_shutdown(guest.vm)
