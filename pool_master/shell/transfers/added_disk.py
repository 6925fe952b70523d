"""Executes VM.add_disk as an installation, which removes the disk unless the VM gets it (I55)."""

from dataclasses import dataclass
from functools import partial

from pool_master.core.state.pool import Pool
from pool_master.core.vm.installation.added_disk import (
    AddDisk,
    added_disk,
    attach_disk,
    create_disk,
)
from pool_master.core.vm.installation.plan import Origin
from pool_master.core.vm.installation.steps import Step
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.transfers.access import TransferAccess
from pool_master.shell.transfers.installation import Installer, installer_for, run_installer
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import VdiRef


@dataclass(frozen=True, slots=True)
class DiskAdditions:
    """The implementation of VM.add_disk for the API's dispatcher."""

    access: TransferAccess

    async def check(self, caller: Caller, request: AddDisk, services: LeaderServices) -> None:
        """Raise the error with which the call would be refused now, except a conflict."""
        installer = installer_for(self.access, caller, services)
        try:
            installer.rehearse(Origin(identity=installer.identity), _steps(installer, request))
        except XenApiError as error:
            if not error.retry_timeout_s:
                raise

    async def run(self, caller: Caller, request: AddDisk, services: LeaderServices) -> None:
        """Add the disk under the call's task, which exists. On any error, abandon the task."""
        await run_installer(self.access, caller, services, partial(_add, request=request))

    def result(self, _pool: Pool, _request: AddDisk, identity: str) -> VdiRef:
        """Return the disk that the call with the ID `identity` has created."""
        return added_disk(identity)


def _steps(installer: Installer, request: AddDisk) -> list[Step]:
    vdi = added_disk(installer.identity)
    return [partial(create_disk, request), partial(attach_disk, request, vdi)]


async def _add(installer: Installer, request: AddDisk) -> None:
    vdi = added_disk(installer.identity)
    try:
        await installer.commit_each(Origin(identity=installer.identity), _steps(installer, request))
    except XenApiError:
        # The cleanup has exempted the disk while it had a VBD, which a failed plug has removed.
        await installer.record(vdi)
        raise
    await installer.succeed(vdi)
