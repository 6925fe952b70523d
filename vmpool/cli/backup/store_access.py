"""Opens the store of --from as the configured pool sees it, so that the pool's rules apply."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final

import typer

from vmpool.backup.store.damage import abbreviate
from vmpool.backup.store.listing import Listing
from vmpool.backup.store.ownership import Owner
from vmpool.backup.store.records import fetch_backup_records
from vmpool.backup.targets.states import list_vms, list_with_owners
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView
from vmpool.client.api import api
from vmpool.client.errors import ClientError, OperationError
from vmpool.client.lookup import backup_owner_id
from vmpool.client.options import options_of
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import resolve_target

POOL_TIMEOUT_S: Final = 10.0


def read_store(source: BackupTarget, vm: str = "", *, for_change: bool = False) -> StoreView:
    """Read a store without a pool. The owners of all backups of `vm` (name or UUID) are identified.

    The view may omit the other VMs, unless it is `for_change`: their backups can show that another
    pool or schedule uses the store.
    """
    view = StoreView(source, list_vms(source, [vm] if vm and not for_change else []))
    items = view.items[view.find_vm(vm)] if vm else view.listing.items
    if all(item.owner or not item.backup for item in items):
        return view
    if vm:
        list_with_owners(source, items[0].vm)
    return StoreView(source, source.listing() if vm else list_with_owners(source))


def as_seen_by(client: PoolClient, view: StoreView) -> StoreView:
    """Return the view of the pool's schedule for this store, or else of the pool as a whole."""
    schedules = client.call("pool.get_backup_schedules", *client.call("pool.get_all"))
    name = next((key for key, x in schedules.items() if x["target"] == view.target.name), None)
    return replace(view, reader=Owner(backup_owner_id(client), name))


def with_pins_of(client: PoolClient, view: StoreView) -> StoreView:
    """Like `as_seen_by`, and add the pool's pins.

    If no schedule names the store, one may reach it by another path. All pins then apply.
    """
    view, vms = as_seen_by(client, view), [*view.items]
    backups = api(client).VM_backup
    records = fetch_backup_records(client, *vms) if len(vms) == 1 else backups.get_all_records()
    known = [x for x in records.values() if view.reader.schedule in {None, x["schedule"]}]
    return replace(view, records=known)


@contextmanager
def optional_pool(context: typer.Context) -> Iterator[PoolClient | None]:
    """Yield a client of the configured pool, or None if it is unreachable or would need a prompt."""
    with ExitStack() as stack:
        client = None
        with suppress(ClientError):
            target = resolve_target(options_of(context), may_prompt=False)
            opened = stack.enter_context(open_client(target, response_timeout_s=POOL_TIMEOUT_S))
            opened.call("pool.get_all")
            client = opened
        yield client


def view_for_reading(context: typer.Context, source: BackupTarget, vm: str) -> StoreView:
    """Return the view in which to select a backup of `vm`, for a command that needs no pool.

    The pool is asked only if the VM's backups have several writers or owners.
    """
    view = read_store(source, vm)
    if len({(x.writer, x.owner) for x in view.items[view.find_vm(vm)] if x.backup}) <= 1:
        return view
    with optional_pool(context) as client:
        return as_seen_by(client, view) if client else view


def view_for_deleting(context: typer.Context, view: StoreView) -> tuple[StoreView, str]:
    """Return the view of the pool that deletes, and the reason if it has suspended retention.

    This is the configured pool. If that cannot be queried, it is the only pool with backups.

    Raises:
        OperationError: The pool cannot be queried, and the store alone does not show what may be
            deleted.
    """
    with optional_pool(context) as client:
        if client:
            hold_reason = client.call("pool.get_retention_hold", *client.call("pool.get_all"))
            return with_pins_of(client, view), hold_reason
    pools = sorted({item.owner.pool for item in view.listing.items if item.owner})
    if reason := _why_pool_is_needed(view.target, view.listing, pools):
        raise OperationError(
            f"no backup was deleted, because {view.target.name} {reason}. Connect to the pool that"
            " owns the backups, with credentials that need no prompt"
        )
    return StoreView(view.target, view.listing, Owner(next(iter(pools), ""))), ""


def _why_pool_is_needed(store: BackupTarget, listing: Listing, pools: list[str]) -> str:
    if len(pools) > 1:
        return f"has backups of several pools: {abbreviate(pools)}"
    if store.takeover.number:  # The command may be a periodic job of the former owner.
        return f"was taken over by pool {store.takeover.owner.pool}"
    if any(item.owner and item.owner.schedule is not None for item in listing.items):
        return "belongs to a backup schedule, whose pool may have pinned backups"
    return ""
