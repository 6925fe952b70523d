"""Waking a guest never continues one that was stopped on purpose (I1).

See docs/design/guests.md#clocks-mtu-and-sleep.
"""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

import libvirt
import libvirt_qemu
import pytest

from host_agent.shell.libvirt import actions
from host_agent.shell.libvirt.connection import LibvirtConnection
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from tests.contract.hypervisors import config

ASLEEP: Final = libvirt.VIR_DOMAIN_PMSUSPENDED
PAUSED: Final = libvirt.VIR_DOMAIN_PAUSED
RUNNING: Final = libvirt.VIR_DOMAIN_RUNNING


@dataclass
class FakeQemu:
    """QEMU's run state, and the state that libvirt shows, which may be outdated.

    One step of `after_query` runs after each query of the run state, like a concurrent operation.
    """

    status: str
    shown: int
    after_query: list[Callable[[], None]] = field(default_factory=list)

    def become(self, status: str, shown: int) -> None:
        self.status, self.shown = status, shown

    def state(self) -> list[int]:
        return [self.shown, 0]

    def pMWakeup(self, _flags: int) -> None:
        if self.status != "suspended":
            raise libvirt.libvirtError("Unable to wake up: guest is not in suspended state")
        self.become("running", RUNNING)

    def execute(self, request: str) -> str:
        result = {"status": self.status, "running": self.status == "running"}
        match json.loads(request)["execute"]:
            case "stop" if self.status == "running":
                self.status = "paused"
            case "cont" if self.status not in {"running", "suspended"}:
                self.become("running", RUNNING)
            case "query-status" if self.after_query:
                self.after_query.pop(0)()
        return json.dumps({"return": result})


@pytest.fixture(autouse=True)
def fake_monitor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "WAKE_DURATION_S", 0.0)
    monkeypatch.setattr(libvirt_qemu, "qemuMonitorCommand", lambda x, text, _: x.execute(text))


@asynccontextmanager
async def hypervisor_with(
    qemu: FakeQemu, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[LibvirtHypervisor, str]]:
    """Yield a hypervisor on libvirt's test driver, and a VM whose guest is `qemu`."""

    def as_qemu(connection: LibvirtConnection) -> None:
        connection.driver = "qemu"

    hypervisor = LibvirtHypervisor(LibvirtSettings(uri="test:///default"))
    await hypervisor.open()
    guest = await hypervisor.start(config(), paused=False)
    try:
        with monkeypatch.context() as patch:
            await hypervisor._call(as_qemu)
            for name in ("state", "pMWakeup", "execute"):
                patch.setattr(libvirt.virDomain, name, getattr(qemu, name), raising=False)
            yield hypervisor, guest.vm_uuid
    finally:
        await hypervisor._call(lambda x: setattr(x, "driver", "test"))
        await hypervisor.destroy(guest.vm_uuid, 1)
        await hypervisor.close()


@pytest.mark.parametrize("stopped", ["paused", "postmigrate"])
@pytest.mark.parametrize("queries", [1, 2])
async def test_a_console_does_not_continue_a_guest_that_an_operation_has_just_stopped(
    stopped: str, queries: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    qemu = FakeQemu("running", ASLEEP)
    qemu.after_query = [*[lambda: None] * (queries - 1), lambda: qemu.become(stopped, PAUSED)]
    async with hypervisor_with(qemu, monkeypatch) as (hypervisor, vm_uuid):
        await hypervisor.wake(vm_uuid, 1)
    for step in qemu.after_query:
        step()
    assert qemu.status == stopped


async def test_a_console_wakes_a_sleeping_guest(monkeypatch: pytest.MonkeyPatch) -> None:
    qemu = FakeQemu("suspended", ASLEEP)
    async with hypervisor_with(qemu, monkeypatch) as (hypervisor, vm_uuid):
        await hypervisor.wake(vm_uuid, 1)
    assert qemu.status == "running"


def test_an_operation_tolerates_a_guest_that_wakes_at_the_same_time() -> None:
    qemu = FakeQemu("suspended", ASLEEP)
    qemu.after_query = [lambda: qemu.become("running", RUNNING)]
    actions.wake_and_resync(qemu)
    assert (qemu.status, qemu.shown) == ("running", RUNNING)


@pytest.mark.parametrize(
    ("status", "shown", "expected"),
    [
        ("suspended", ASLEEP, "running"),
        ("running", ASLEEP, "running"),
        ("running", PAUSED, "running"),
        # The agent died between its `stop` and its `cont`.
        ("paused", ASLEEP, "running"),
        ("paused", PAUSED, "paused"),
        *((x, shown, x) for x in ("postmigrate", "inmigrate") for shown in (ASLEEP, PAUSED)),
    ],
)
def test_an_operation_corrects_libvirt_and_leaves_a_stopped_guest_alone(
    status: str, shown: int, expected: str
) -> None:
    qemu = FakeQemu(status, shown)
    actions.wake_and_resync(qemu)
    assert (qemu.status, qemu.shown) == (expected, RUNNING if expected == "running" else shown)
