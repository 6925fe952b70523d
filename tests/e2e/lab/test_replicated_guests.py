"""A replicated guest fails over when its host loses power. Its old disks are retained."""

from typing import Any

from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.lab.power_cuts import MISSED_S_MAX, unplugged
from tests.e2e.sdk.devices import a_disk, plugged
from tests.support.cli import json_output, vmpool
from tests.support.lab.guests import LabPool
from tests.support.pool import until

pytestmark = NIGHTLY_WITH_REAL_GUESTS


def test_a_guest_fails_over_to_its_replica_when_its_host_loses_power(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("db")
    names = [host.name for host in stage.lab.hosts]
    srs = [stage.create_local_sr(name) for name in names]
    for disk in [a_disk(api, srs[0]) for _ in range(2)]:
        plugged(api, guest.vm, disk)
    api.VM.start_on(guest.vm, stage.hosts[names[0]], False, False)
    guest.wait_for_output(r"tick 2 ")
    for _ in range(4):
        copied(stage, names[1])

    with unplugged(stage, 0):
        until(
            lambda: not live(stage, names[0]),
            what="the pool notices that the host is down",
            timeout_s=MISSED_S_MAX,
        )
        vmpool(stage.pool, "host", "declare-dead", names[0], "--reason", "unplugged", "--yes")
        before = len(guest.output)
        vmpool(stage.pool, "vm", "failover", "db")
        guest.wait_for_output(r"tick 3 ", after=before)
    assert api.VM.get_resident_on(guest.vm) == stage.hosts[names[1]]

    until(lambda: live(stage, names[0]), what="the host is back")
    api.host.enable(stage.hosts[names[0]])
    snapshots = {api.VM.get_name_label(ref): ref for ref in api.VM.get_snapshots(guest.vm)}
    lost = next(ref for name, ref in snapshots.items() if name.startswith("db until "))
    api.SR.scan(srs[0])
    kept = [api.VBD.get_VDI(vbd) for vbd in api.VM.get_VBDs(lost)]
    assert [(api.VDI.get_SR(x), api.VDI.get_missing(x)) for x in kept] == [(srs[0], False)] * 2

    copied(stage, names[0])
    vmpool(stage.pool, "vm", "protect", "db")
    vmpool(stage.pool, "ha", "enable", "--tolerate", "1")
    with unplugged(stage, 1):
        before = len(guest.output)
        guest.wait_for_output(r"tick 3 ", after=before, timeout_s=MISSED_S_MAX)
        assert api.VM.get_resident_on(guest.vm) == stage.hosts[names[0]]
    said = [x["name"] for x in api.message.get_all_records().values()]
    assert said.count("VM_FAILED_OVER") == 2


def copied(stage: LabPool, host: str) -> Any:
    return json_output(stage.pool, "vm", "replicate", "db", "--to", host, "--wait")


def live(stage: LabPool, host: str) -> bool:
    metrics = stage.api.host.get_metrics(stage.hosts[host])
    return bool(stage.api.host_metrics.get_live(metrics))
