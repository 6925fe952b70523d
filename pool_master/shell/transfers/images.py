"""Executes VM.download_image, which turns a catalog image into a template.

The download is an installation (installation.py), so a failure or a leader change leaves nothing.
The commit that creates the template also marks it, and follows the verification of the checksum.

The user's scope does not apply. The disk is thus in no scope while it is written, and a scoped user
cannot change an image that other users will boot.

One task downloads an image, and others wait for it. An election restarts the download. A scoped
user can download one copy of each image, and a refresh needs a role for the whole pool. There is
one copy per pool, so a VM on another host's local storage is a full copy.

See docs/design/guests.md#cloud-init-and-images.
"""

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.rules.access.rights import pool_wide_role
from pool_master.core.state.pool import Pool
from pool_master.core.vm.installation.added_disk import ADD_DISK
from pool_master.core.vm.installation.images import (
    DOWNLOAD_IMAGE,
    CatalogEntry,
    DownloadImage,
    mark_template,
    template_request,
    usable_template,
)
from pool_master.core.vm.installation.plan import installed_vm
from pool_master.core.vm.installation.request import INSTALL
from pool_master.core.vm.installation.steps import disk_steps
from pool_master.core.vm.interrupted_transfers import active_task
from pool_master.shell.api.caller import Caller, InstallHandler, LeaderServices
from pool_master.shell.api.image_catalog import read_catalog
from pool_master.shell.http.outbound import (
    allow_any_address,
    external_address_filter,
    machines_of,
    open_download,
)
from pool_master.shell.transfers.access import ClientTask, TransferAccess
from pool_master.shell.transfers.added_disk import DiskAdditions
from pool_master.shell.transfers.checksums import (
    CHECKSUM_FILE_BYTES_MAX,
    VerifiedFile,
    find_checksum,
)
from pool_master.shell.transfers.installation import (
    Installations,
    Installer,
    installer_for,
    run_installer,
)
from pool_master.shell.transfers.new_disk import fill_disk, peek_image_header
from pool_master.shell.transfers.streamed_file import StreamedFile
from shared.xenapi import errors
from shared.xenapi.enums import Role
from shared.xenapi.refs import TaskRef, VmRef

QUEUE_POLL_INTERVAL_S: Final = 0.5


@dataclass(slots=True)
class ImageDownloads:
    """The implementation of VM.download_image for the API's dispatcher.

    `catalog_file` is the path of the site's catalog.
    """

    access: TransferAccess
    catalog_file: str = ""
    # The task that is downloading each image.
    _running: dict[str, TaskRef] = field(default_factory=dict)

    async def check(self, caller: Caller, request: DownloadImage, services: LeaderServices) -> None:
        """Raise the error with which the download would be refused now."""
        grants = caller.session.grants
        if request.refresh and grants and not _may_manage_all_vms(pool_wide_role(grants)):
            reason = f"refreshing an image requires the role {Role.VM_ADMIN} for the whole pool"
            raise errors.PermissionDenied(DOWNLOAD_IMAGE, reason)
        entry, _ = await self._find(request.name)
        if request.refresh or not usable_template(services.writer.pool, request.name):
            installer = installer_for(self.access, _without_scope(caller), services)
            installer.plan(template_request(request, entry))

    async def run(self, caller: Caller, request: DownloadImage, services: LeaderServices) -> None:
        """Provide the template under the call's task, which exists. On any error, abandon it."""
        work = partial(self._provide, request=request)
        await run_installer(self.access, _without_scope(caller), services, work)

    def result(self, pool: Pool, request: DownloadImage, identity: str) -> VmRef:
        """Return the template after the task of the call with the ID `identity` has succeeded."""
        template = usable_template(pool, request.name)
        return template.ref if template else installed_vm(identity)

    async def _find(self, name: str) -> tuple[CatalogEntry, bool]:
        """Return an image's entry, and whether it is from the site's catalog."""
        catalog = await read_catalog(self.catalog_file)
        if name not in catalog.entries:
            names = ", ".join(catalog.entries) or "no images"
            raise errors.ValueNotSupported("name", name, f"the image catalog has {names}")
        return catalog.entries[name], catalog.is_from_site

    async def _provide(self, installer: Installer, request: DownloadImage) -> None:
        async with self._exclusively(installer, request.name):
            template = usable_template(installer.caller.pool, request.name)
            if template and not request.refresh:
                await installer.succeed(template.ref)
                return
            entry, is_from_site = await self._find(request.name)
            download = partial(
                self._open, installer.caller.pool, entry=entry, is_trusted=is_from_site
            )
            async with download(entry.checksum_url) as listing:
                if listing.length > CHECKSUM_FILE_BYTES_MAX:
                    raise errors.ImportFailed(f"the checksum file of {request.name} is too large")
                checksum = find_checksum(await listing.read(listing.length), entry.file_name)
            if template and template.catalog_checksum == checksum:
                await installer.succeed(template.ref)
                return
            async with download(entry.url) as source:
                file = VerifiedFile(source, checksum, self.access.sources)
                await _install_template(installer, request, entry=entry, file=file)

    @asynccontextmanager
    async def _exclusively(self, installer: Installer, name: str) -> AsyncIterator[None]:
        """Wait until no other task is downloading the image, and report that task's progress."""
        caller, task = installer.caller, ClientTask(installer.caller, installer.task)
        while other := self._running.get(name):
            active_task(caller.pool, installer.task)
            if caller.services.changes.has_ended:
                raise errors.HostStillBooting
            if record := caller.pool.tasks.get(other):
                await task.report_progress(record.progress)
            await caller.services.changes.wait(other, QUEUE_POLL_INTERVAL_S)
        self._running[name] = installer.task
        try:
            yield
        finally:
            del self._running[name]

    @asynccontextmanager
    async def _open(
        self, pool: Pool, url: str, *, entry: CatalogEntry, is_trusted: bool
    ) -> AsyncIterator[StreamedFile]:
        """Start to download an entry's image or checksum file.

        A trusted URL may name a mirror on one of the pool's machines. Only HTTPS protects the
        checksum file, so only the image may be redirected to a mirror with plain HTTP.
        """
        api = self.access.api
        machines = machines_of(pool, api.master_addresses())
        is_allowed = allow_any_address if is_trusted else await external_address_filter(machines)
        async with AsyncExitStack() as stack:
            try:
                proxy, keeps_https = await api.proxy(), url == entry.checksum_url
                download = open_download(url, is_allowed, proxy=proxy, keeps_https=keeps_https)
                length, content = await stack.enter_async_context(download)
            except errors.ImportFailed as error:
                raise _unreachable_error(entry, error.parameters[0]) from error
            yield StreamedFile(entry.file_name, length, content)


async def _install_template(
    installer: Installer,
    request: DownloadImage,
    *,
    entry: CatalogEntry,
    file: VerifiedFile,
) -> None:
    """Create the marked template whose disk has the content of `file`, and end the task."""
    image, caller = await peek_image_header(file), installer.caller
    plan, _ = installer.plan(template_request(request, entry, image.virtual_size))
    await installer.commit_each(plan, disk_steps(plan))
    (vdi,) = plan.uploads
    await fill_disk(caller, file, image, vdi=vdi, task=ClientTask(caller, installer.task))
    await file.assert_verified()

    def mark(draft: Draft) -> None:
        now, name = draft.context.now, request.name
        draft.add(*mark_template(draft.pool, plan.vm, name=name, checksum=file.checksum, now=now))

    await installer.finish(plan, plan.vm, mark)


def _unreachable_error(entry: CatalogEntry, reason: str) -> errors.ImportFailed:
    """Return the error for a failed request. It omits the parts of URLs that may be secret."""
    url, reason = (re.sub(r"\?\S*|(?<=://)[^/\s]*@", "", text) for text in (entry.url, reason))
    return errors.ImportFailed(
        f"{reason}. If the pool has no internet access, set a proxy with `vmpool pool proxy`. Or "
        f"download {url} elsewhere, upload it with `vmpool vm import FILE --template --name "
        "my-image`, and use that template"
    )


def _without_scope(caller: Caller) -> Caller:
    return replace(caller, session=replace(caller.session, grants=()))


def _may_manage_all_vms(role: Role | None) -> bool:
    return role is not None and role.includes(Role.VM_ADMIN)


def install_handlers(access: TransferAccess, catalog_file: str = "") -> dict[str, InstallHandler]:
    """Return the handlers of the methods that run as installations, for `Api.installers`."""
    return {
        INSTALL: Installations(access),
        ADD_DISK: DiskAdditions(access),
        DOWNLOAD_IMAGE: ImageDownloads(access, catalog_file),
    }
