"""SR.uninstall, which disconnects all hosts from an SR and then forgets it.

The call checks everything that the unplugs and SR.forget would refuse. The hosts then disconnect one
after the other, and a host that is down counts as disconnected. The confirmed losses are checked
again before the SR is forgotten. After a failure, the pool connects the hosts again.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.storage_operations import sr_forget_error
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd, Sr, StorageOperationRecord, StorageTask
from pool_master.core.storage import pbd as pbds
from pool_master.core.storage import sr as srs
from pool_master.core.storage.operations import StorageSaga, accept_storage, task_succeeded
from shared.protocol.messages import CommandFailed
from shared.xenapi.enums import Role, StorageOperation
from shared.xenapi.errors import OperationNotAllowed, XenApiError
from shared.xenapi.refs import PbdRef, SrRef


@call(operation, role=Role.POOL_OPERATOR)
def uninstall(pool: Pool, context: Context, sr: Sr, confirmed: tuple[str, ...]) -> list[ev.Event]:
    """vmpool extension: unplug all PBDs of an SR and forget it, or leave it connected.

    `confirmed` has the IDs from SR.preview_forget. The data stays on the storage. The call does not
    wait for dead hosts. If a host refuses or another loss arises, the pool plugs the PBDs again. An
    SR with more than 1,000 images is only unplugged, and needs a second call.
    """
    if not (attached := _attached_pbds(pool, sr.ref)):
        return [*srs.forget(pool, sr, confirmed), ev.TaskSucceeded(task=context.task)]
    srs.guard_sr(pool, sr, StorageOperation.UNPLUG)
    _assert_removable(pool, sr, confirmed)
    first = next((pbd for pbd in attached if pool.is_reachable(pbd.host)), None)
    if first is None:
        return [*_forget(pool, sr), ev.TaskSucceeded(task=context.task)]
    arguments = args.Uninstall(confirmed=confirmed, pbds=tuple(pbd.ref for pbd in attached))
    accepted = accept_storage(
        context, StorageTask.UNINSTALL, host=first.host, sr=sr.ref, arguments=arguments
    )
    return [sev.PbdDetached(pbd=first.ref), accepted]


def _attached_pbds(pool: Pool, sr: SrRef) -> list[Pbd]:
    found = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr))
    return [pbd for pbd in found if pbd.currently_attached]


def _assert_removable(pool: Pool, sr: Sr, confirmed: tuple[str, ...]) -> None:
    for pbd in _attached_pbds(pool, sr.ref):
        pbds.assert_unused(pool, pbd)
    if error := sr_forget_error(pool, sr):
        raise error
    srs.assert_losses_confirmed(pool, sr, confirmed)


def _forget(pool: Pool, sr: Sr) -> list[ev.Event]:
    detached = (sev.PbdDetached(pbd=pbd.ref) for pbd in _attached_pbds(pool, sr.ref))
    return [*detached, sev.SrForgotten(sr=sr.ref)]


def _continue(pool: Pool, removal: StorageOperationRecord, *_: object) -> list[ev.Event]:
    """Return the events that disconnect the next host, or else end the operation."""
    assert isinstance(removal.arguments, args.Uninstall)
    if (sr := pool.srs.get(removal.sr)) is None:  # It has left the pool with its only host.
        return [task_succeeded(removal)]
    try:
        _assert_removable(pool, sr, removal.arguments.confirmed)
    except XenApiError as error:
        return [*_reconnect(pool, removal), _failure(removal, error)]
    for pbd in _attached_pbds(pool, sr.ref):
        if pool.is_reachable(pbd.host):
            advanced = sev.StorageOperationAdvanced(
                task=removal.task, step=removal.step + 1, vdi=removal.vdi, host=pbd.host
            )
            return [sev.PbdDetached(pbd=pbd.ref), advanced]
    if len(pool.linked_refs("SR.VDIs", sr.ref)) > srs.FORGOTTEN_IMAGES_MAX:
        text = (
            "the SR is disconnected, but too large to forget in the same step: repeat the request"
        )
        return [*_forget(pool, sr)[:-1], _failure(removal, OperationNotAllowed(text))]
    return [task_succeeded(removal), *_forget(pool, sr)]


def _failure(removal: StorageOperationRecord, error: XenApiError) -> ev.TaskFailed:
    return ev.TaskFailed(task=removal.task, error_info=tuple(error.description))


def _reconnect(pool: Pool, removal: StorageOperationRecord) -> list[ev.Event]:
    assert isinstance(removal.arguments, args.Uninstall)
    found = (pool.pbds[ref] for ref in removal.arguments.pbds if ref in pool.pbds)
    return [sev.PbdPlugScheduled(pbd=pbd.ref) for pbd in found if not pbd.currently_attached]


def _on_failure(
    pool: Pool, removal: StorageOperationRecord, result: CommandFailed
) -> list[ev.Event]:
    # The host that has refused is still connected, which cancels its scheduled plug.
    return [*_reconnect(pool, removal), *pbds.DETACH.on_failure(pool, removal, result)]


UNINSTALL: Final = StorageSaga(
    steps=pbds.DETACH.steps, on_success=_continue, on_failure=_on_failure, on_host_lost=_continue
)
