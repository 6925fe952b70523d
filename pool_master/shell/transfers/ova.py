"""Imports the VMs of a streamed OVA: a tar archive of an OVF file and its disks.

Each disk is forwarded to its host as it arrives, and nothing is stored on the master. If the
archive has a manifest and a checksum does not match, the import fails and its objects are removed.
Each VM is created with the steps of VM.install.
"""

import asyncio
import hashlib
import io
import tarfile
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from posixpath import normpath, splitext
from typing import Any, Final, cast
from urllib.parse import unquote

from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks
from pool_master.core.vm.installation.plan import NewDisk, Plan, call_id, plan_installation
from pool_master.core.vm.installation.request import InstallVm
from pool_master.core.vm.installation.steps import disk_steps, finish, vm_steps
from pool_master.shell.transfers.access import ClientTask, TransferCaller
from pool_master.shell.transfers.checksum_lists import Manifest, unlisted_file_message
from pool_master.shell.transfers.import_choices import ImportChoices
from pool_master.shell.transfers.installation import Installer
from pool_master.shell.transfers.new_disk import import_new_disk
from pool_master.shell.transfers.ovf import OvfError, OvfVm
from pool_master.shell.transfers.ovf_installation import installation_request
from pool_master.shell.transfers.ovf_properties import with_properties
from pool_master.shell.transfers.ovf_reader import (
    MANIFEST_SUFFIX,
    TAR_ERRORS,
    is_package_file,
    read_manifest,
)
from pool_master.shell.transfers.ovf_sandbox import parse_ovf_async
from pool_master.shell.transfers.seed_addresses import imported_seeds
from pool_master.shell.transfers.streamed_file import StreamedFile
from shared.xenapi.errors import ImportFailed
from shared.xenapi.installation import IMPORT_FILE
from shared.xenapi.refs import SrRef
from shared.xenapi.wording import format_size

OVF_SUFFIX: Final = ".ovf"
_TEXT_BYTES_MAX: Final = 2 << 20
# The limit for one member's tar header, including a long name and the map of a sparse file.
_HEADER_BYTES_MAX: Final = 1 << 20
_ZEROS: Final = bytes(1 << 20)
# The checksums to compute until the manifest has been read. It may come after the disks.
_DEFAULT_ALGORITHMS: Final = ("sha1", "sha256", "sha512")


@dataclass(frozen=True, slots=True)
class _ImportedDisk:
    """A disk of an installation whose content is the archive's member `file`."""

    plan: Plan
    disk: NewDisk
    file: str


@dataclass(slots=True)
class OvaImport:
    """One import of the OVA `file` into the SR `sr`."""

    caller: TransferCaller
    task: ClientTask
    file: StreamedFile
    sr: str
    keeps_macs: bool = False
    properties: Mapping[str, str] = field(default_factory=dict, repr=False)
    _padding: int = 0
    # The limit for the holes of one sparse member, which is the size of the SR.
    _hole_bytes_max: int = 0
    _manifest: Manifest = field(default_factory=Manifest)
    # By file name, the hashes computed so far.
    _digests: dict[str, dict[str, Any]] = field(default_factory=dict)

    async def run(self) -> list[str]:
        """Import the disks and VMs, and return the references of the new VMs.

        Raises:
            ImportFailed: the archive is corrupt, or describes a VM that is not supported.
            SrOperationNotSupported: the SR cannot contain VM disks.
        """
        assert_holds_vm_disks(self.caller.pool, SrRef(self.sr))
        first = await self._next_member()
        if first is None or not first.name.lower().endswith(OVF_SUFFIX):
            raise ImportFailed(
                f"{self.file.name} does not begin with its OVF file, so it cannot be streamed: "
                "import it with `vmpool vm import`"
            )
        described = await parse_ovf_async(first.name, await _read_small_file(first))
        try:
            vms = await asyncio.to_thread(with_properties, described, self.properties)
        except OvfError as error:
            raise ImportFailed(str(error)) from error
        self._hole_bytes_max = self.caller.pool.srs[SrRef(self.sr)].physical_size
        installer, plans = Installer(self.caller, self.caller.method), list[Plan]()
        for vm in vms:
            identity = self.caller.access.sources.new_id()
            plans.append(plan_installation(self.caller.pool, self._request(vm), identity))
            installer.try_out(plans[-1])
            await asyncio.sleep(0)  # An archive can have thousands of VMs.
        disks = [
            _ImportedDisk(plan, planned, normpath(unquote(disk.file)))
            for vm, plan in zip(vms, plans, strict=True)
            for disk, planned in zip(vm.disks, plan.disks, strict=False)
            if disk.file
        ]
        refs = [str(plan.vm) for plan in plans]
        await self.task.begin(*refs, *(x.plan.vdi(x.disk) for x in disks))
        installer.task = self.task.ref
        await self._import_disks(disks)
        self._verify_checksums({each.file for each in disks})
        for plan in plans:
            await installer.commit_each(plan, [*disk_steps(plan), *vm_steps(plan)])
            await installer.write_environment(plan)
        seeds = [x for plan in plans for x in await imported_seeds(self.caller, plan)]
        for plan in plans[:-1]:
            await installer.commit_each(plan, [partial(finish, plan)])
        await installer.finish(plans[-1], refs, *seeds)
        return refs

    def _request(self, vm: OvfVm) -> InstallVm:
        """Return the parameters of VM.install. A VM without a name gets that of the archive."""
        named = replace(vm, name=vm.name or splitext(self.file.name)[0])
        choices = ImportChoices(sr=self.sr, keeps_macs=self.keeps_macs)
        return installation_request(named, choices, source=IMPORT_FILE)

    async def _next_member(self) -> StreamedFile | None:
        """Return the next member of the archive, or None at the end.

        The previous member must have been read completely. The member's checksums are computed as
        it is read.

        Raises:
            ImportFailed: the header is corrupt, or a sparse member's holes exceed the size of the
                SR.
        """
        await self.file.read(self._padding)
        head = await self.file.peek(_HEADER_BYTES_MAX)
        try:
            member = tarfile.open(fileobj=io.BytesIO(head), mode="r:").next()  # noqa: SIM115 - in memory
        except TAR_ERRORS as error:
            raise ImportFailed(f"{self.file.name} is corrupt: {error}") from error
        if member is None:
            return None
        await self.file.read(member.offset_data)
        extents = cast("list[tuple[int, int]]", member.sparse) or [(0, member.size)]
        length = sum(length for _, length in extents)
        if member.size - length > self._hole_bytes_max:
            raise ImportFailed(
                f"{member.name} would expand to {format_size(member.size)}, which exceeds the "
                "size of the SR"
            )
        self._padding = -length % tarfile.BLOCKSIZE
        name = normpath(member.name)
        content = self._hash_stream(name, self._read_sparse(extents, member.size))
        return StreamedFile(name, member.size, content)

    async def _read_sparse(self, extents: list[tuple[int, int]], size: int) -> AsyncIterator[bytes]:
        """Yield the content of a sparse tar member, expanded with zeros to `size` bytes.

        `extents` are the (offset, length) ranges whose data the archive contains.
        """
        end = 0
        for start, length in (*extents, (size, 0)):
            for remaining in range(start - end, 0, -len(_ZEROS)):
                yield _ZEROS[:remaining]
                # A hole needs no I/O, so yield explicitly to avoid blocking the event loop.
                await asyncio.sleep(0)
            async for piece in self.file.read_chunks(length):
                yield piece
            end = start + length

    async def _hash_stream(self, name: str, content: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield `content` unchanged, while computing the checksums of the member `name`."""
        expected = self._manifest.find(name)
        unlisted = () if self._manifest else _DEFAULT_ALGORITHMS
        algorithms = (expected.algorithm,) if expected else unlisted
        digests = {kind: hashlib.new(kind, usedforsecurity=False) for kind in algorithms}
        self._digests[name] = digests
        async for piece in content:
            for digest in digests.values():
                await asyncio.to_thread(digest.update, piece)
            yield piece

    async def _import_disks(self, disks: list[_ImportedDisk]) -> None:
        """Read the remaining members, and create the disks from their files.

        A manifest is stored for `_verify_checksums`, and other members are skipped.

        Raises:
            ImportFailed: a disk's file is missing or shared with another disk, or the manifest is
                invalid.
        """
        pending = {each.file: each for each in disks}
        if len(pending) < len(disks):
            raise ImportFailed(
                "several disks in the OVA use the same file: import it with `vmpool vm import`"
            )
        while (file := await self._next_member()) is not None:
            new = pending.pop(file.name, None)
            if is_package_file(file.name, MANIFEST_SUFFIX):
                try:
                    self._manifest = await asyncio.to_thread(
                        read_manifest, file.name, await _read_small_file(file)
                    )
                except OvfError as error:
                    raise ImportFailed(str(error)) from error
            elif new is None:
                async for _ in file.read_chunks(file.length):
                    pass
            else:
                command_id = call_id(new.plan.identity, new.disk.field, "VDI.create")
                await import_new_disk(
                    self.caller,
                    file,
                    name=new.disk.name,
                    sr=self.sr,
                    context=replace(self.caller.new_context(), command_id=command_id),
                    task=self.task.part(len(disks) - len(pending) - 1, len(disks)),
                    size=new.disk.size,
                )
        if pending:
            raise ImportFailed(f"{next(iter(pending))} is missing from {self.file.name}")

    def _verify_checksums(self, disks: set[str]) -> None:
        """Raise ImportFailed unless a manifest lists the `disks`, and the received files match it."""
        for name, digests in self._digests.items():
            if (listed := self._manifest.find(name)) is None:
                if self._manifest and name in disks:
                    raise ImportFailed(unlisted_file_message(name))
                continue
            _, kind, expected = listed
            if (digest := digests.get(kind)) is None:
                raise ImportFailed(
                    f"{name} cannot be verified, because its {kind} checksum comes later in the "
                    "archive: import the OVA with `vmpool vm import`"
                )
            if digest.hexdigest() != expected:
                raise ImportFailed(
                    f"{name} is corrupt or was modified: its checksum does not match the manifest"
                )


async def _read_small_file(file: StreamedFile) -> bytes:
    """Return the whole content of an OVF file or manifest.

    Raises:
        ImportFailed: the file is larger than _TEXT_BYTES_MAX.
    """
    if file.length > _TEXT_BYTES_MAX:
        raise ImportFailed(
            f"{file.name} is too large to be read: the limit is {_TEXT_BYTES_MAX >> 20} MiB"
        )
    return await file.read(file.length)
