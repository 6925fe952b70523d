"""Failover needs an operator's decision if the replica is older than the allowed loss."""

from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.lab.power_cuts import MISSED_S_MAX, unplugged
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.cli import json_output, vmpool
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = NIGHTLY_WITH_REAL_GUESTS


def test_failover_waits_for_an_operator_if_the_replica_exceeds_the_maximum_loss(
    stage: LabPool,
) -> None:
    api, guest = stage.api, stage.guest("db")
    names = [host.name for host in stage.lab.hosts]
    here, _ = [stage.create_local_sr(name) for name in names]
    plugged(api, guest.vm, a_disk(api, here))
    api.VM.start_on(guest.vm, stage.hosts[names[0]], False, False)
    json_output(stage.pool, "vm", "replicate", "db", "--to", names[1], "--max-loss", "1s", "--wait")
    vmpool(stage.pool, "vm", "protect", "db")
    vmpool(stage.pool, "ha", "enable", "--tolerate", "1")

    def bodies(name: str) -> list[str]:
        return [x["body"] for x in api.message.get_all_records().values() if x["name"] == name]

    with unplugged(stage, 0):
        until(
            lambda: bodies("VM_FAILOVER_NEEDS_APPROVAL"),
            what="the alert VM_FAILOVER_NEEDS_APPROVAL is raised",
            timeout_s=MISSED_S_MAX,
        )
        assert api.VM.get_power_state(guest.vm) == "Halted"
        (waits,) = bodies("VM_FAILOVER_NEEDS_APPROVAL")
        assert "exceeds its max_loss of 1 s" in waits
        before = len(guest.output)
        vmpool(stage.pool, "vm", "failover", "db")
        guest.wait_for_output(r"tick 3 ", after=before)
    assert api.VM.get_resident_on(guest.vm) == stage.hosts[names[1]]
