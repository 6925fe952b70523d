"""Rate limits of real guests, measured from the inside."""

import subprocess
from functools import partial
from typing import Any, Final

import defusedxml.ElementTree
import libvirt
import pytest

from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.devices import a_disk, device_of, plugged, vif
from tests.support.cli import vmpool
from tests.support.guest_rates import (
    KIB_RECEIVED,
    SENDER,
    WRITER,
    WRITES,
    assert_near,
    measure_rate,
)
from tests.support.lab.guests import Guest, LabPool
from tests.support.pool import refusal, until

pytestmark = NIGHTLY_WITH_REAL_GUESTS

POLICER: Final = (
    "tc qdisc add dev lo ingress && tc filter add dev lo parent ffff: protocol all"
    " u32 match u32 0 0 police rate 1mbit burst 10k drop"
)


def kernel_has_policer() -> bool:
    command = ("unshare", "--net", "sh", "-c", POLICER)
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def limited(**params: int) -> dict[str, Any]:
    texts = {key: str(value) for key, value in params.items()}
    return {"qos_algorithm_type": "ratelimit", "qos_algorithm_params": texts}


def iops_limits(stage: LabPool, guest: Guest) -> dict[str, str | None]:
    """Return the IOPS limit of each drive, as the first host's libvirt shows it."""
    connection = libvirt.open(stage.lab.hosts[0].migrate_uri)
    xml = connection.lookupByUUIDString(stage.api.VM.get_uuid(guest.vm)).XMLDesc()
    connection.close()
    disks = defusedxml.ElementTree.fromstring(xml).iterfind("devices/disk")
    return {x.find("target").get("dev"): x.findtext("iotune/total_iops_sec") for x in disks}


def test_the_limits_of_a_disk_hold_through_the_life_of_a_guest(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("writer", PV_args=WRITER)
    first, second = (stage.hosts[host.name] for host in stage.lab.hosts)
    vbd = plugged(api, guest.vm, a_disk(api, stage.sr))
    rate = partial(measure_rate, lambda: guest.output, WRITES)
    limit = partial(vmpool, stage.pool, "vm", "limit-disk", "writer")

    limit("--iops=40")
    api.VM.start_on(guest.vm, first, False, False)
    assert_near(rate(), 40)
    limit("--iops=0", "--bandwidth=100KiB")
    assert_near(4 * rate(), 100)
    assert "limited to 100 KiB/s" in vmpool(stage.pool, "vm", "show", "writer").stdout

    api.VM.snapshot(guest.vm, "limited")
    api.VM.pool_migrate(guest.vm, second, {})
    api.VDI.pool_migrate(api.VBD.get_VDI(vbd), stage.create_local_sr(stage.lab.hosts[1].name), {})
    assert_near(4 * rate(), 100)

    api.VM.suspend(guest.vm)
    api.VBD.set_qos_algorithm_params(vbd, {"iops": "50"})
    api.VM.resume(guest.vm, False, False)
    assert_near(rate(), 50)
    api.VBD.set_qos_algorithm_type(vbd, "")
    assert rate() > 100
    api.VM.hard_shutdown(guest.vm)


def test_a_new_disk_and_a_new_medium_are_limited(stage: LabPool) -> None:
    api, guest = stage.api, stage.guest("plugger")
    empty = {"type": "CD", "mode": "RO", "empty": True}
    drive = api.VBD.create(device_of(guest.vm, "OpaqueRef:NULL") | empty | limited(iops=20))
    api.VM.start_on(guest.vm, stage.hosts[stage.lab.hosts[0].name], False, False)
    guest.wait_for_output(r"tick 2 ")
    api.VBD.plug(api.VBD.create(device_of(guest.vm, a_disk(api, stage.sr)) | limited(iops=30)))
    medium = a_disk(api, stage.sr, sm_config={"type": "raw"})
    api.VBD.insert(drive, medium)
    assert iops_limits(stage, guest) == {"hdc": "20", "vda": "30"}

    api.VBD.eject(drive)
    api.VBD.set_qos_algorithm_params(drive, {"iops": "25"})
    until(lambda: iops_limits(stage, guest)["hdc"] == "25", what="the empty drive has its limit")
    api.VBD.insert(drive, medium)
    assert iops_limits(stage, guest) == {"hdc": "25", "vda": "30"}
    api.VM.hard_shutdown(guest.vm)


def start_sender(stage: LabPool, name: str) -> tuple[Guest, str]:
    """Start a guest that sends to itself without a limit, and return it with its sending VIF."""
    api, guest = stage.api, stage.guest(name, PV_args=SENDER)
    network = api.PIF.get_network(api.PIF.get_all()[0])
    sender, _ = (api.VIF.create(vif(device, network, guest.vm)) for device in "01")
    api.VM.start(guest.vm, False, False)
    assert measure_rate(lambda: guest.output, KIB_RECEIVED) > 200
    return guest, sender


def test_the_limit_of_a_nic_holds(stage: LabPool) -> None:
    if not kernel_has_policer():
        pytest.skip("the kernel lacks act_police; tests/servers measures this limit")
    guest, _ = start_sender(stage, "sender")
    vmpool(stage.pool, "vm", "limit-nic", "sender", "0", "--bandwidth=100KiB")
    assert_near(measure_rate(lambda: guest.output, KIB_RECEIVED), 100)
    stage.api.VM.hard_shutdown(guest.vm)


def test_a_kernel_without_a_policer_is_named(stage: LabPool) -> None:
    if kernel_has_policer():
        pytest.skip("the kernel has act_police")
    api, (guest, sender) = stage.api, start_sender(stage, "unlimited")

    def alerts() -> list[str]:
        messages = api.message.get_all_records().values()
        found = (x for x in messages if x["name"] == "VM_LIMITS_NOT_APPLIED")
        return [x["body"] for x in found if x["status"] == "active"]

    vmpool(stage.pool, "vm", "limit-nic", "unlimited", "0", "--bandwidth=100KiB")
    assert "act_police" in until(alerts, what="the failure is reported")[0]
    new = api.VIF.create(vif("2", api.VIF.get_network(sender), guest.vm) | limited(kbps=100))
    assert "act_police" in str(refusal(api.VIF.plug, new))
    api.VIF.set_qos_algorithm_type(sender, "")
    until(lambda: not alerts(), what="the alert is resolved")
    api.VM.hard_shutdown(guest.vm)
    code, text = refusal(api.VM.start, guest.vm, False, False)
    assert (code, "act_police" in text) == ("OPERATION_NOT_ALLOWED", True)
