"""A full file system or a duplicate address raises one alert, and another when it ends."""

from functools import partial
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.state.alert import AlertsDismissed
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.vm.guest_alerts import decide_address_alerts, decide_filesystem_alerts
from shared.protocol.filesystems import Filesystem
from shared.protocol.guest_limits import GUEST_ALERTS
from shared.xenapi.enums import VifLockingMode
from shared.xenapi.refs import HostRef, NetworkRef, VifRef, VmRef, derive
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import HOST, HOST_2, POOL, VM, a_pool, running, vm_created, vm_started
from tests.support.spec import Example, given

ADDRESS: Final = "192.0.2.7"
THRESHOLD: Final = "filesystem-full-percent"


def setting(object_class: str, ref: str, key: str, value: str) -> ev.Event:
    return ev.MapKeySet(
        object_class=object_class, ref=ref, field="other_config", key=key, value=value
    )


def check(example: Example, percents: dict[str, int]) -> tuple[int, int]:
    """Check the usage by mount point; return the number of alerts about full and recovered ones."""
    usage = {VM: [Filesystem(name, used, 100) for name, used in percents.items()]}
    run_until_stable(example, partial(decide_filesystem_alerts, usage=usage))
    return len(alerts(example, "VM_FILESYSTEM_FULL")), len(alerts(example, "VM_FILESYSTEM_OK"))


def test_a_file_system_alert_has_hysteresis_and_an_end() -> None:
    example = given(*a_pool(1), *running())
    counts = [check(example, {"/": x}) for x in (89, 90, 86, 99, 85, 89, 90)]
    assert counts == [(0, 0), (1, 0), (1, 0), (1, 0), (1, 1), (1, 1), (2, 1)]
    assert check(example, {}) == (2, 1), "unknown usage ends nothing"
    assert check(example, {"/other": 1}) == (2, 2)


def test_a_dismissed_alert_is_not_repeated_even_after_a_reboot() -> None:
    example = given(*a_pool(1), *running())
    check(example, {"/": 100})
    example.and_given(AlertsDismissed(messages=(*example.pool.alerts,)), vm_started(incarnation=2))
    assert check(example.after(86_400), {"/": 100}) == (0, 0)


def test_the_threshold_of_a_vm_overrides_that_of_the_pool() -> None:
    example = given(*a_pool(1), *running(), setting("pool", POOL, THRESHOLD, "50"))
    assert check(example, {"/": 50}) == (1, 0)
    assert check(example.and_given(setting("VM", VM, THRESHOLD, "0")), {"/": 100}) == (1, 1)


def test_file_system_alerts_are_postponed_above_the_rate_limit() -> None:
    example = given(*a_pool(1), *running())
    for number in range(20):
        check(example.after(15), {f"/{number}": 100})
    assert len(alerts(example, "VM_FILESYSTEM_FULL")) == GUEST_ALERTS.burst
    assert check(example.after(GUEST_ALERTS.interval_s), {"/": 100})[0] == GUEST_ALERTS.burst + 1


def ref(name: str) -> VmRef:
    return VmRef(f"OpaqueRef:{name}")


def reports(name: str, address: str, *, live: bool = True) -> ev.Event:
    return ev.VmGuestInfoReported(vm=ref(name), live=live, networks={"0/ipv4/0": address})


def guest(
    name: str, address: str = ADDRESS, *, network: str = "lan", host: HostRef = HOST, **vif: Any
) -> list[ev.Event]:
    mac = "02:00:00:00:00:07"
    config = VifConfig(device="0", network=NetworkRef(network), VM=ref(name), MAC=mac, **vif)
    return [
        vm_created(ref(name), derive(name, "VM"), name_label=name),
        nev.VifCreated(vif=VifRef(f"OpaqueRef:vif-{name}"), uuid=name, config=config),
        vm_started(ref(name), host, nics=(mac,)),
        reports(name, address),
    ]


def pool_with(*events: ev.Event) -> Example:
    """Return a pool with the network "lan" on all hosts, and the internal network "internal"."""
    networks = [
        nev.NetworkCreated(
            network=NetworkRef(name),
            uuid=name,
            config=NetworkConfig(name_label=name, bridge=name, managed=name == "internal"),
        )
        for name in ("lan", "internal")
    ]
    return given(*a_pool(2), *networks, *events)


def duplicates(example: Example, after_s: float = 60) -> list[str]:
    """Return the names of the VMs with address alerts after this time."""
    run_until_stable(example.after(after_s), decide_address_alerts)
    return [body.split()[0] for body in alerts(example, "VM_DUPLICATE_ADDRESS")]


@pytest.mark.parametrize(
    "resolution", [reports("clone", "192.0.2.8"), ev.VmSuspended(vm=ref("clone"), image="x")]
)
def test_each_vm_gets_one_alert_that_does_not_name_the_other(resolution: ev.Event) -> None:
    example = pool_with(*guest("original"), *guest("clone", host=HOST_2))
    assert duplicates(example, 35) == [], "an address may be moving between the VMs"
    assert duplicates(example) == duplicates(example) == ["original", "clone"]
    first, second = alerts(example, "VM_DUPLICATE_ADDRESS")
    assert f"{ADDRESS} in lan" in first
    assert "clone" not in first
    assert "original" not in second
    duplicates(example.and_given(reports("clone", ADDRESS, live=False)))
    assert alerts(example, "VM_DUPLICATE_ADDRESS_ENDED") == [], "a silent guest agent ends nothing"
    duplicates(example.and_given(resolution))
    assert len(alerts(example, "VM_DUPLICATE_ADDRESS_ENDED")) == 2


NO_CONFLICTS: Final = {
    "link-local IPv4": [*guest("a", "169.254.1.1"), *guest("b", "169.254.1.1")],
    "link-local IPv6": [*guest("a", "fe80::1"), *guest("b", "fe80::1")],
    "other network": [*guest("a"), *guest("b", network="internal")],
    "internal network on two hosts": [
        *guest("a", network="internal"),
        *guest("b", network="internal", host=HOST_2),
    ],
    "disabled VIF": [*guest("a"), *guest("b", locking_mode=VifLockingMode.DISABLED)],
    "silent agent": [*guest("a"), *guest("b"), reports("b", ADDRESS, live=False)],
    "paused": [*guest("a"), *guest("b"), ev.VmPaused(vm=ref("b"))],
    "unreachable host": [
        *guest("a"),
        *guest("b", host=HOST_2),
        HostBecameUnreachable(host=HOST_2, evidence="no lease"),
    ],
    "shared in the network": [
        *guest("a"),
        *guest("b"),
        setting("network", "lan", "shared-addresses", "fd00::1, 192.0.2.0/28"),
    ],
}


@pytest.mark.parametrize("case", NO_CONFLICTS)
def test_harmless_or_outdated_addresses_raise_no_alert(case: str) -> None:
    assert duplicates(pool_with(*NO_CONFLICTS[case])) == []


def test_a_vm_can_suppress_only_its_own_alert() -> None:
    shared = setting("VM", ref("b"), "shared-addresses", ADDRESS)
    guests = (*guest("a", network="internal"), *guest("b", network="internal"))
    assert duplicates(pool_with(*guests, shared)) == ["a"]


def test_a_guest_that_claims_many_addresses_causes_few_alerts() -> None:
    victims = [event for n in range(15) for event in guest(f"vm{n}", f"10.0.0.{n}")]
    example = pool_with(*victims, *guest("hostile"))
    for number in range(15):
        duplicates(example.and_given(reports("hostile", f"10.0.0.{number}")))
    assert len(duplicates(example)) == GUEST_ALERTS.burst
