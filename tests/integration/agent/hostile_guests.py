"""Simulated guests that try to flood their host's reports."""

import base64
from dataclasses import dataclass, field
from typing import Any, Final

import anyio

from shared.protocol import messages as msg
from tests.support.facts import domain_observation

DAY_S: Final = 86_400.0
MAC: Final = "02:00:00:00:00:07"


@dataclass
class HostileGuests:
    """A hypervisor whose guests change every value at every poll, until `settles_at`."""

    response_times_s: dict[str, float]
    settles_at: float = DAY_S
    reports: list[tuple[float, Any]] = field(default_factory=list)

    @property
    def value(self) -> int:
        return int(min(anyio.current_time(), self.settles_at) // 30)

    def monitor_waits_s(self) -> dict[tuple[str, int], int]:
        """Return no waits, because each QEMU responds."""
        return {}

    async def inventory(self) -> list[msg.DomainObservation]:
        return [domain_observation(uuid=uuid, nics=(MAC,)) for uuid in self.response_times_s]

    async def query_guest_agent(self, vm_uuid: str, _incarnation: int) -> msg.GuestInfo:
        await anyio.sleep(self.response_times_s[vm_uuid])
        text = f"{self.value} ".ljust(256, "x")
        return msg.GuestInfo(
            hostname=text,
            system=dict.fromkeys(("id", "pretty-name", "version-id", "kernel-release"), text),
            addresses={MAC: tuple(f"fd00::{self.value:x}:{n}%{text}"[:256] for n in range(16))},
        )

    async def vcpu_times(self, _vm_uuid: str, _incarnation: int) -> tuple[float, ...]:
        return (self.value // 2 * 30.0,)

    async def efi_variables(self, _vm_uuid: str) -> str:
        return base64.b64encode(self.value.to_bytes(3)).decode() + "A" * 340_000

    async def report(self, body: object) -> None:
        self.reports.append((anyio.current_time(), body))

    def reported(self, kind: type) -> list[Any]:
        return [body for _, body in self.reports if isinstance(body, kind)]
