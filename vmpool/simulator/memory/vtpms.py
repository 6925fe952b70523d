"""The hosts' VTPM stores in memory. They apply the real store's rules for generations."""

from collections import defaultdict
from dataclasses import dataclass, field

from host_agent.shell.qemu.vtpm_store import GENERATIONS_PER_INCARNATION, VtpmStore
from shared.protocol.storage import StorageConfig
from shared.protocol.vtpm import VtpmRequest, VtpmResponse


class MemoryVtpmStore(VtpmStore):
    """The VTPM directory of one host. No TPM state is in a shared SR.

    Attributes:
        copies: the latest generation and its state, by the VM's UUID.
    """

    def __init__(self) -> None:
        super().__init__("/memory", is_simulated=True)
        self.copies: dict[str, tuple[int, bytes]] = {}

    def latest(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, has_state: bool = False
    ) -> tuple[int, bytes]:
        return self.copies.get(vm_uuid, (0, b""))

    def write(
        self, vm_uuid: str, generation: int, contents: bytes, storage: StorageConfig | None = None
    ) -> None:
        if generation >= self.latest(vm_uuid)[0]:
            self.copies[vm_uuid] = generation, contents

    def remove(self, vm_uuid: str, storage: StorageConfig | None = None) -> None:
        self.copies.pop(vm_uuid, None)

    async def handle_request(self, request: VtpmRequest) -> VtpmResponse:
        return self._handle_request(request)


@dataclass
class MemoryVtpms:
    """All TPM state of a simulated pool.

    Attributes:
        stores: each host's store, by the host's name.
        in_guests: the state that each guest has last written, by its VM's UUID. A migrating guest
            carries it to its destination.
    """

    stores: dict[str, MemoryVtpmStore] = field(default_factory=lambda: defaultdict(MemoryVtpmStore))
    in_guests: dict[str, bytes] = field(default_factory=dict)

    def save(self, host: str, vm_uuid: str, incarnation: int) -> None:
        """Copy a guest's state to its host's store, if it has any."""
        if state := self.in_guests.get(vm_uuid):
            store = self.stores[host]
            generation = max(store.latest(vm_uuid)[0], incarnation * GENERATIONS_PER_INCARNATION)
            store.write(vm_uuid, generation, state)
