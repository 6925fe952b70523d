"""Reads the static addresses of unread seed disks when a VM is copied or imported.

Other VMs' seeds are read only if that VM's seed has an address. If a seed cannot be read, the copy
is created, but does not start until a later attempt succeeds
(docs/design/guests.md#cloud-init-and-images).

The seed's VBD lists the addresses in a user's network data that name no MAC address, which each
copy would take. Like the setting `static-address`, it gives the position of each NIC after the
first, as in `192.0.2.7@1`. The address of a bond, VLAN or bridge counts for each NIC below it. A
name such as `ens4` gives only the order of the NICs, so its address counts for each position that
is possible.

A seed from 0.3.0 has an empty list, and one from an OVA is an ordinary small disk. The leader reads
such a disk before its VM is copied, or when it is imported as a copy, and records the addresses or
`none`. Only if it finds an address does it read the other unread seeds, whose VMs may have it.
Reading them all at an update would lock a disk of every VM. An existing VM gets `static-address` in
the same commit, so it starts as before. If one in its networks cannot be read within 20 seconds,
the copy's VBD gets `seed-check=pending` in the commit that creates it. Each start then repeats the
reading, and is refused until that succeeds. Refusing the copy itself would also stop restores and
templates.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import Any, Final, override

import structlog

from pool_master.core.apply.transaction import Draft
from pool_master.core.log.context import Context
from pool_master.core.rules.copying.seed_disks import may_be_seed, set_key, unread_seeds
from pool_master.core.rules.hardware.guest_yaml import NicAddress, nic_addresses
from pool_master.core.rules.networks.address_conflicts import unchecked_seed
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.schema.datamodel import Audit
from pool_master.core.storage.transfers import DiskTransfer
from pool_master.core.vm.installation.plan import Plan
from pool_master.core.vm.installation.request import INSTALL
from pool_master.core.vm.installation.unread_seeds import DiskContent, has_unread_seed, record_seed
from pool_master.shell.api.async_calls import RETRY_DELAY_MIN_S
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.api.requester import Requester
from pool_master.shell.http.peers import LocalRoot
from pool_master.shell.log.writer import Proposal
from pool_master.shell.transfers.access import TransferAccess, TransferCaller, TransferDecider
from pool_master.shell.transfers.cloud_init import SEED_BYTES_MAX, VOLUME_LABEL, read_seed_image
from pool_master.shell.transfers.new_disk import read_head
from shared.limits.quotas import POOL
from shared.xenapi.errors import InvalidValue, OtherOperationInProgress, XenApiError
from shared.xenapi.refs import SrRef, VdiRef, VmRef
from shared.xenapi.vm_keys import SEED_CHECK, SEED_CHECK_PENDING

log = structlog.get_logger(__name__)

READ_TIMEOUT_S: Final = 20.0
CONCURRENT_READS_MAX: Final = 4
_COPYING_METHODS: Final = ("VM.clone", "VM.clone_live", "VM.copy", INSTALL)
_STARTING_METHODS: Final = ("VM.start", "VM.start_on", "VM.set_ha_always_run")
_IMPORT_RECORD: Final = "VM.import_record"
_LABEL_BYTES: Final = slice(16 * 2048 + 40, 16 * 2048 + 72)


@dataclass(slots=True)
class SeedReading:
    """Reads the seeds of a VM before a call copies it or starts a copy, and after an import."""

    access: TransferAccess
    # Concurrent copies of one VM would otherwise lock its seed for each other.
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def __call__(
        self, caller: Caller, services: LeaderServices, execute: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Return the result of `execute`, which makes the call."""
        pool = services.writer.pool
        is_start = caller.method in _STARTING_METHODS
        if is_start or caller.method in _COPYING_METHODS:
            vm = pool.vms.get(VmRef(caller.object_ref))
            if vm and (unchecked_seed(pool, vm) if is_start else unread_seeds(pool, vm)):
                await self._learn(caller, services, vm.ref)
        result = await execute()
        if caller.method == _IMPORT_RECORD:
            vm = services.writer.pool.vms.get(result)
            if vm and unchecked_seed(services.writer.pool, vm):
                await self._learn(caller, services, vm.ref)
        return result

    async def _learn(self, caller: Caller, services: LeaderServices, ref: VmRef) -> None:
        requester = Requester(
            self.access.api, caller.session, services, caller.method, Audit.NOTHING
        )
        async with self._lock:
            await _Reader(_Leader(self.access, requester, LocalRoot())).learn(ref, is_source=True)


async def imported_seeds(caller: TransferCaller, plan: Plan) -> list[Callable[[Draft], None]]:
    """Return the changes that record the addresses in the plan's uploaded disks, for `finish`."""
    reader = _Reader(_Leader(caller.access, caller.requester, caller.peer))
    macs, found = [x.MAC for x in plan.VIFs], dict[VdiRef, DiskContent | None]()
    for ref in (plan.vdi(x) for x in plan.disks[1:]):
        if (vdi := caller.pool.vdis.get(ref) if ref in plan.uploads else None) and may_be_seed(vdi):
            found[ref] = await reader.read(ref, macs)
    if any(x and x.addresses for x in found.values()):
        await reader.learn_others(plan.vm)

    def record(draft: Draft) -> None:
        for vbd in unread_seeds(draft.pool, draft.pool.vms[plan.vm]):
            if (ref := vbd.config.VDI) in found:
                draft.add(set_key("VBD", vbd.ref, SEED_CHECK, SEED_CHECK_PENDING))
                if (content := found[ref]) is not None:
                    draft.add(*record_seed(draft.pool, plan.vm, ref, content=content))

    return [record] if found else []


@dataclass(slots=True)
class _Reader:
    """Reads seeds, and skips the SRs that have not responded."""

    leader: _Leader
    _stalled: set[SrRef] = field(default_factory=set, init=False)

    async def learn(self, ref: VmRef, *, is_source: bool = False) -> None:
        """Record the addresses of a VM's unread seeds; of a source, after those of all others."""
        vm = self.leader.pool.vms.get(ref)
        for vdi in [x.config.VDI for x in unread_seeds(self.leader.pool, vm)] if vm else ():
            macs = [vif.config.MAC for vif in vifs_of(self.leader.pool, ref)]
            if (content := await self.read(vdi, macs)) is None:
                continue
            if content.addresses and is_source:
                await self.learn_others(ref)
            decide = partial(record_seed, ref=ref, vdi=vdi, content=content, is_source=is_source)
            context = self.leader.new_context()
            with suppress(XenApiError):  # The seed stays unread, so no copy of it starts.
                await self.leader.services.writer.submit(Proposal.from_context(context, decide))

    async def learn_others(self, ref: VmRef) -> None:
        """Record the addresses of all unread seeds, except those of the VM `ref`."""
        pool = self.leader.pool
        vms = sorted(pool.vms.values(), key=lambda vm: vm.is_a_snapshot)
        for batch in batched(vms, CONCURRENT_READS_MAX, strict=False):
            await asyncio.sleep(0)
            async with asyncio.TaskGroup() as reads:
                for other in (x for x in batch if x.ref != ref and has_unread_seed(pool, x)):
                    reads.create_task(self.learn(other.ref))

    async def read(self, ref: VdiRef, macs: Sequence[str]) -> DiskContent | None:
        """Return whether a disk is a seed, with its addresses, or None if it cannot be read."""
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
        if image[_LABEL_BYTES].strip(b" \0").lower() != VOLUME_LABEL.encode():
            return DiskContent(is_seed=False, addresses=[])
        data = await self.leader.access.sources.compute(
            lambda: read_seed_image(image).get("network-config", b"")
        )
        found: list[NicAddress] = []
        with suppress(InvalidValue):  # Release 0.3.0 accepted any text.
            found = nic_addresses(data, macs)
        return DiskContent(is_seed=True, addresses=[x for x in found if not x.is_bound])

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
