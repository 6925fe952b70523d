"""Reading domains that change concurrently, on libvirt's test driver."""

from contextlib import closing

import libvirt
import pytest

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from host_agent.shell.libvirt.connection import LibvirtConnection
from shared.protocol.messages import DomainChange, DomainConfig, DomainState

VM = "5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de"
CONFIG = DomainConfig(
    vm_uuid=VM,
    name_label="guest",
    incarnation=1,
    memory_static_max=64 << 20,
    memory_target=64 << 20,
    vcpus_max=1,
    vcpus_at_startup=1,
)


def open_connection() -> LibvirtConnection:
    return LibvirtConnection(
        "test:///default",
        on_event=lambda *_: None,
        on_lost=lambda: None,
        on_lifecycle=lambda *_: None,
        on_rtc_change=lambda *_: None,
    )


def test_a_guest_that_stops_during_a_query_has_a_consistent_status(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Given a guest that powers off right after libvirt was asked for its state: never half of both."""
    connection = open_connection()
    connection.start(VM, 1, domain_xml(CONFIG, DomainEmulation(driver="test")), paused=False)
    state_of = libvirt.virDomain.state

    def state_and_end(domain: libvirt.virDomain) -> list[int]:
        state: list[int] = state_of(domain)
        if domain.isActive():
            domain.shutdown()
        return state

    monkeypatch.setattr(libvirt.virDomain, "state", state_and_end)
    seen = []
    for _ in range(2):
        status = connection.domain_status(VM)
        assert status is not None
        shown = status.observation
        seen.append((shown.state, shown.domid >= 0, shown.ended))
    connection.destroy(VM, 1)
    connection.close()

    assert seen == [
        (DomainState.RUNNING, True, None),
        (DomainState.SHUTOFF, False, DomainChange.POWERED_OFF),
    ]


def test_the_host_is_still_described_while_qemu_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_connection: libvirt.virConnect) -> int:
        raise libvirt.libvirtError("Cannot check QEMU binary")

    with closing(open_connection()) as connection:
        version = connection.facts().hypervisor_version
        monkeypatch.setattr(libvirt.virConnect, "getVersion", fail)
        assert connection.facts().hypervisor_version == version
