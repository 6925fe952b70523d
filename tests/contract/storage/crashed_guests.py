"""Waits until a real guest has panicked."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from shared.protocol.messages import DomainChange, DomainState, SendSysrq
from shared.xenapi.enums import OnCrashBehaviour
from tests.contract.guests.booting import Guest, booted
from tests.contract.hypervisors import listening


@contextlib.asynccontextmanager
async def panicked(arguments: str = "", **changes: Any) -> AsyncIterator[Guest]:
    """A guest whose kernel has panicked, and which stands still since."""
    action = OnCrashBehaviour.COREDUMP_AND_DESTROY
    booting = booted(arguments=arguments, actions_after_crash=action, **changes)
    async with booting as guest, listening(guest.hypervisor) as news:
        await guest.hypervisor.signal(guest.config.vm_uuid, 1, SendSysrq(key="c"))
        seen = await news.wait_for(DomainChange.CRASHED)
        assert (seen.state, seen.domid >= 0) == (DomainState.CRASHED, True)
        yield guest
