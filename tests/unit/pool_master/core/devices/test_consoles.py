"""Console records, and resolving a console URL."""

import pytest

from pool_master.__main__ import api_addresses, public_url
from pool_master.config import MasterConfig
from pool_master.core.api.event_from import changes_since, parse_subscription
from pool_master.core.devices.console import decide_console_opened, find_console
from pool_master.core.log import events as ev
from shared.xenapi.enums import ConsoleProtocol, EventOperation, PowerState
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import ConsoleRef
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    host_uuid,
    master_elected,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given


def running(rfb: str = "127.0.0.1:5900", vt100: str = "/dev/pts/7") -> Example:
    started = vm_started(console_rfb=rfb, console_vt100=vt100)
    return given(master_elected(), *a_pool(), vm_created(), started)


def refusal(example: Example, **named: str) -> list[str]:
    with pytest.raises(XenApiError) as refused:
        find_console(example.pool, **named)
    return refused.value.description


def test_a_console_url_points_to_the_leader() -> None:
    example = running()
    screen, line = example.vm().consoles
    assert example.answer("console.get_location", screen) == (
        f"https://192.0.2.1/console?ref={screen}"
    )
    assert example.answer("console.get_protocol", line) == "vt100"

    since = example.pool.sequence
    example.and_given(ev.MasterElected(term=2, master="m2", address="m2", url="https://m2:8443"))

    assert example.answer("console.get_location", line) == f"https://m2:8443/console?ref={line}"
    told = changes_since(example.pool, parse_subscription(("console",)), since)
    assert {(change.operation, change.ref) for change in told} == {
        (EventOperation.MOD, console) for console in example.answer("console.get_all")
    }


def test_a_url_may_name_a_console_or_a_vm_by_reference_or_uuid() -> None:
    example = running()
    screen, line = example.vm().consoles
    uuid = example.pool.consoles[line].uuid

    target = find_console(example.pool, ref=line)

    assert (target.vm.ref, target.host) == (VM, host_uuid(1))
    assert target.console.protocol is ConsoleProtocol.VT100
    assert find_console(example.pool, uuid=uuid) == target
    for of_vm in ({"ref": VM}, {"uuid": VM_UUID}):
        assert find_console(example.pool, **of_vm).console.ref == screen


def test_an_unknown_or_closed_console_is_refused() -> None:
    example = running()
    screen, _ = example.vm().consoles
    target = find_console(example.pool, ref=screen)
    assert refusal(example, ref="OpaqueRef:x") == ["HANDLE_INVALID", "console", "OpaqueRef:x"]
    assert refusal(example, uuid="x") == ["UUID_INVALID", "console", "x"]

    example.and_given(ev.VmHalted(vm=VM, reason=""))

    assert refusal(example, ref=screen) == ["HANDLE_INVALID", "console", screen]
    assert refusal(example, ref=VM) == ["VM_BAD_POWER_STATE", VM, "running, paused", "halted"]
    with pytest.raises(XenApiError, match="HANDLE_INVALID"):
        decide_console_opened(example.pool, target)


def test_a_guest_without_consoles_and_one_on_a_lost_host_are_refused() -> None:
    assert refusal(running(rfb="", vt100=""), ref=VM)[0] == "OPERATION_NOT_ALLOWED"
    example = running()
    example.and_given(ev.HostDeclaredDead(host=HOST, evidence=""))
    assert refusal(example, ref=example.vm().consoles[0]) == ["HOST_OFFLINE", HOST]


def test_after_a_migration_there_are_other_consoles() -> None:
    example = running()
    before = example.vm().consoles
    example.and_given(ev.VmMigrated(vm=VM, host=HOST_2, domid=9, console_rfb="there"))
    (after,) = example.vm().consoles
    assert after not in before
    assert refusal(example, ref=before[0])[0] == "HANDLE_INVALID"
    assert find_console(example.pool, ref=after).host == host_uuid(2)


def test_opening_a_console_is_logged_and_changes_nothing() -> None:
    example = running()
    screen, _ = example.vm().consoles
    (opened,) = decide_console_opened(example.pool, find_console(example.pool, ref=screen))
    assert opened == ev.ConsoleOpened(
        console=ConsoleRef(screen), vm=VM, protocol=ConsoleProtocol.RFB
    )
    since = example.pool.sequence
    example.and_given(opened)
    assert changes_since(example.pool, parse_subscription(("*",)), since) == []
    assert example.vm().power_state is PowerState.RUNNING


@pytest.mark.parametrize(
    ("listen", "address", "tls", "url"),
    [
        ("127.0.0.1:8080", "", "auto", "http://127.0.0.1:8080"),
        ("0.0.0.0:443", "", "auto", "https://127.0.0.1"),
        ("0.0.0.0:443", "192.0.2.1", "auto", "https://192.0.2.1"),
        ("0.0.0.0:8443", "pool.example.org", "on", "https://pool.example.org:8443"),
        ("0.0.0.0:8443", "pool.example.org:443", "on", "https://pool.example.org:443"),
        ("0.0.0.0:80", "2001:db8::1", "off", "http://[2001:db8::1]"),
        ("[::1]:8080", "", "auto", "http://[::1]:8080"),
    ],
)
def test_a_masters_url_is_where_its_clients_reach_it(
    listen: str, address: str, tls: str, url: str
) -> None:
    config = MasterConfig(listen=listen, address=address, tls=tls)
    assert public_url(config, config.listen_address[1]) == url


@pytest.mark.parametrize(
    ("listen", "url"),
    [("0.0.0.0:80", "http://127.0.0.1:80"), ("[::1]:8080", "http://[::1]:8080")],
)
def test_clients_on_a_masters_machine_get_a_complete_url(listen: str, url: str) -> None:
    config = MasterConfig(listen=listen, tls="off")
    assert api_addresses(config, config.listen_address[1])[0] == url


@pytest.mark.parametrize(
    ("listen", "address", "told"),
    [
        ("0.0.0.0:443", "192.0.2.1", "192.0.2.1"),
        ("0.0.0.0:8443", "192.0.2.1", "192.0.2.1:8443"),
        ("0.0.0.0:8443", "192.0.2.1:443", "192.0.2.1:443"),
        ("127.0.0.1:8443", "", "127.0.0.1:8443"),
        ("0.0.0.0:443", "2001:db8::1", "2001:db8::1"),
    ],
)
def test_another_masters_clients_get_the_port_if_it_is_not_the_default(
    listen: str, address: str, told: str
) -> None:
    config = MasterConfig(listen=listen, address=address, tls="on")
    assert api_addresses(config, config.listen_address[1])[1] == told
