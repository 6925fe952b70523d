"""Reads the static addresses of unread seed disks when a VM is copied or imported.

Other VMs' seeds are read only if that VM's seed has an address. A seed that cannot be read stays
unread, and fails no call (docs/design/guests.md#cloud-init-and-images).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, override

import structlog

from pool_master.core.apply.transaction import Draft
from pool_master.core.log.context import Context
from pool_master.core.rules.hardware.guest_yaml import NicAddress, nic_addresses
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.schema.datamodel import Audit
from pool_master.core.state.pool import Pool
from pool_master.core.storage.transfers import DiskTransfer
from pool_master.core.vm.installation.plan import Plan
from pool_master.core.vm.installation.request import INSTALL
from pool_master.core.vm.installation.unread_seeds import (
    may_be_seed,
    may_own_addresses,
    record_seed,
    unread_seeds,
)
from pool_master.shell.api.async_calls import RETRY_DELAY_MIN_S
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.api.requester import Requester
from pool_master.shell.api.requests import parse_request
from pool_master.shell.http.peers import LocalRoot
from pool_master.shell.log.writer import Proposal
from pool_master.shell.transfers.access import TransferAccess, TransferCaller, TransferDecider
from pool_master.shell.transfers.cloud_init import SEED_BYTES_MAX, VOLUME_LABEL, read_seed_image
from pool_master.shell.transfers.new_disk import read_head
from shared.limits.quotas import POOL
from shared.xenapi.enums import ImportMode
from shared.xenapi.errors import InvalidValue, OtherOperationInProgress, XenApiError
from shared.xenapi.refs import SrRef, VdiRef, VmRef

log = structlog.get_logger(__name__)

READ_TIMEOUT_S: Final = 20.0
_COPYING_METHODS: Final = ("VM.clone", "VM.clone_live", "VM.copy", INSTALL)
_IMPORT_RECORD: Final = "VM.import_record"
_LABEL_BYTES: Final = slice(16 * 2048 + 40, 16 * 2048 + 72)


@dataclass(slots=True)
class SeedReading:
    """Reads the seeds of a VM before a call copies it, and after a call has imported a copy."""

    access: TransferAccess
    # Concurrent copies of one VM would otherwise lock its seed for each other.
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def __call__(
        self, caller: Caller, services: LeaderServices, execute: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Return the result of `execute`, which makes the call."""
        if caller.method in _COPYING_METHODS:
            await self._learn(caller, services, VmRef(caller.object_ref), is_new=False)
        result = await execute()
        if caller.method == _IMPORT_RECORD and (vm := services.writer.pool.vms.get(result)):
            request = parse_request(caller.method, caller.api_method, caller.values)
            is_copy = request.mode is ImportMode.RESTORE and vm.uuid != vm.restored_from
            if is_copy or request.mode is ImportMode.IMPORT:
                await self._learn(caller, services, vm.ref, is_new=True)
        return result

    async def _learn(
        self, caller: Caller, services: LeaderServices, ref: VmRef, *, is_new: bool
    ) -> None:
        if _unread_disks(services.writer.pool, ref):
            requester = Requester(
                self.access.api, caller.session, services, caller.method, Audit.NOTHING
            )
            async with self._lock:
                reader = _Reader(_Leader(self.access, requester, LocalRoot()))
                await reader.learn(ref, is_new=is_new)


async def imported_seeds(caller: TransferCaller, plan: Plan) -> list[Callable[[Draft], None]]:
    """Return the changes that record the addresses in the plan's uploaded disks, for `finish`."""
    reader = _Reader(_Leader(caller.access, caller.requester, caller.peer))
    macs, found = [x.MAC for x in plan.VIFs], dict[VdiRef, list[NicAddress]]()
    for ref in (plan.vdi(x) for x in plan.disks[1:]):
        vdi = caller.pool.vdis.get(ref) if ref in plan.uploads else None
        if vdi and may_be_seed(vdi) and (addresses := await reader.read(ref, macs)):
            found[ref] = addresses
    if found:
        await reader.learn_others(plan.vm)

    def record(ref: VdiRef, draft: Draft) -> None:
        draft.add(*record_seed(draft.pool, plan.vm, ref, addresses=found[ref], is_new=True))

    return [partial(record, ref) for ref in found]


@dataclass(slots=True)
class _Reader:
    """Reads seeds one at a time, and skips the SRs that have not responded."""

    leader: _Leader
    _stalled: set[SrRef] = field(default_factory=set, init=False)

    async def learn(self, ref: VmRef, *, is_new: bool = False, is_other: bool = False) -> None:
        """Record the addresses of a VM's unread seeds, after those of their possible owners."""
        for vdi in _unread_disks(self.leader.pool, ref):
            macs = [vif.config.MAC for vif in vifs_of(self.leader.pool, ref)]
            if (addresses := await self.read(vdi, macs)) is None:
                continue
            if addresses and not is_other:
                await self.learn_others(ref)
            decide = partial(record_seed, ref=ref, vdi=vdi, addresses=addresses, is_new=is_new)
            context = self.leader.new_context()
            with suppress(XenApiError):
                await self.leader.services.writer.submit(Proposal.from_context(context, decide))

    async def learn_others(self, ref: VmRef) -> None:
        """Record the addresses of all unread seeds, except those of the VM `ref`."""
        pool = self.leader.pool
        for vm in sorted(pool.vms.values(), key=lambda vm: vm.is_a_snapshot):
            if vm.ref != ref and may_own_addresses(pool, vm):
                await self.learn(vm.ref, is_other=True)
            await asyncio.sleep(0)

    async def read(self, ref: VdiRef, macs: Sequence[str]) -> list[NicAddress] | None:
        """Return the addresses that a disk gives any guest, or None if it cannot be read."""
        vdi = self.leader.pool.vdis.get(ref)
        if vdi is None or vdi.config.SR in self._stalled:
            return None
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                image = await self._read_when_free(ref)
        except (XenApiError, TimeoutError) as error:
            log.warning("seed.unread", vdi=vdi.uuid, why=repr(error))
            if isinstance(error, TimeoutError) and not vdi.current_operations:
                self._stalled.add(vdi.config.SR)
            return None
        data = await self.leader.access.sources.compute(partial(_network_data, image))
        with suppress(InvalidValue):  # Release 0.3.0 accepted any text.
            return [x for x in nic_addresses(data, macs) if not x.is_bound]
        return []

    async def _read_when_free(self, vdi: VdiRef) -> bytes:
        while True:
            with suppress(OtherOperationInProgress):
                return await read_head(self.leader, vdi, SEED_BYTES_MAX)
            await self.leader.services.changes.wait(vdi, RETRY_DELAY_MIN_S)


class _Leader(TransferCaller):
    """Transfers disks in the leader's own name, because the client may not see other VMs."""

    @property
    @override
    def owner(self) -> str:
        return POOL

    @override
    def new_context(self) -> Context:
        return self.services.writer.context(self.access.sources.new_id(), "reading of a seed disk")

    @override
    async def _submit_when_free(self, decide: TransferDecider, request: DiskTransfer) -> Context:
        return await self.submit(lambda pool, context: decide(pool, request, context))


def _unread_disks(pool: Pool, ref: VmRef) -> list[VdiRef]:
    vm = pool.vms.get(ref)
    return [vbd.config.VDI for vbd in unread_seeds(pool, vm)] if vm else []


def _network_data(image: bytes) -> bytes:
    is_seed = image[_LABEL_BYTES].strip(b" \0").lower() == VOLUME_LABEL.encode()
    return read_seed_image(image).get("network-config", b"") if is_seed else b""
