"""The hosts' VTPM stores in memory. They apply the real store's rules for generations."""

from collections import defaultdict
from collections.abc import Container

from host_agent.shell.qemu.vtpm_store import (
    GENERATIONS_PER_INCARNATION,
    VtpmStateMissingError,
    VtpmStore,
)
from shared.protocol.storage import StorageConfig
from shared.protocol.vtpm import VtpmRequest, VtpmResponse


class MemoryVtpmStore(VtpmStore):
    """The VTPM directory of one host. No TPM state is in a shared SR.

    State can be missing only for the VM UUIDs in `writers`, because other guests write none.

    Attributes:
        copies: the latest generation and its state, by the VM's UUID.
    """

    def __init__(self, writers: Container[str]) -> None:
        super().__init__("/memory", is_simulated=True)
        self._writers = writers
        self.copies: dict[str, tuple[int, bytes]] = {}

    def latest(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, has_state: bool = False
    ) -> tuple[int, bytes]:
        if has_state and vm_uuid in self._writers and vm_uuid not in self.copies:
            raise VtpmStateMissingError(storage)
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


class MemoryVtpms:
    """All TPM state of a simulated pool.

    Attributes:
        stores: each host's store, by the host's name.
        in_guests: the state that each guest has last written, by its VM's UUID. A migrating guest
            carries it to its destination.
    """

    def __init__(self) -> None:
        self.in_guests: dict[str, bytes] = {}
        self.stores = defaultdict[str, MemoryVtpmStore](lambda: MemoryVtpmStore(self.in_guests))

    def save(self, host: str, vm_uuid: str, incarnation: int) -> None:
        """Copy a guest's state to its host's store, if it is one of the writers."""
        if (state := self.in_guests.get(vm_uuid)) is not None:
            store = self.stores[host]
            generation = max(store.latest(vm_uuid)[0], incarnation * GENERATIONS_PER_INCARNATION)
            store.write(vm_uuid, generation, state)
