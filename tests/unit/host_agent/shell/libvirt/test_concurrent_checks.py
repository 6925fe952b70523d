"""A failed check of one domain does not lose the changes of other domains."""

import asyncio
from uuid import UUID

import pytest

from host_agent.core.domains.state import DomainStatus
from host_agent.shell.libvirt import hypervisor as adapter
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.protocol.messages import DomainChange, DomainObservation, DomainState

SLOW, FAILING, STOPPED = (str(UUID(int=number)) for number in range(3))


class FailingHypervisor(adapter.LibvirtHypervisor):
    """The query of FAILING fails just when STOPPED is found to be gone. SLOW never ends."""

    def __init__(self) -> None:
        super().__init__(LibvirtSettings(uri="test:///default"))
        self._is_found = asyncio.Event()
        for name in (SLOW, FAILING, STOPPED):
            seen = DomainObservation(
                vm_uuid=name, incarnation=1, state=DomainState.RUNNING, domid=1
            )
            self._tracker.mark_reported(name, seen)
            self._tracker.enqueue(name, DomainChange.CRASHED)

    async def _visible_status(self, vm_uuid: str) -> DomainStatus | None:
        if vm_uuid == STOPPED:
            self._is_found.set()
            return None
        await (self._is_found if vm_uuid == FAILING else asyncio.Event()).wait()
        raise HypervisorUnavailable("libvirt did not respond in time")


async def test_finished_checks_are_reported_and_others_keep_their_hints(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(adapter, "_SLOW_CHECK_S", 0.01)
    hypervisor = FailingHypervisor()
    events = hypervisor.events()

    assert (await anext(events)).observation.vm_uuid == STOPPED
    with pytest.raises(HypervisorUnavailable):
        await anext(events)
    assert hypervisor._tracker.take_hint(SLOW) is DomainChange.CRASHED
