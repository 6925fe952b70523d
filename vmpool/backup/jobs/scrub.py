"""Scrubs the backups of several VMs. A failure affects only its own VM."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from vmpool.backup.errors import BackupError
from vmpool.backup.store.damage import Damage
from vmpool.backup.store.directory import Store
from vmpool.backup.store.locks import wait_for_lock
from vmpool.backup.targets.restic import ResticFailed
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.pool_client import PoolClient

PASSES_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class ScrubOutcome:
    """The result of scrubbing one VM, or the whole target if `vm` is empty.

    `error` is the reason why the scrub is incomplete, or "".
    """

    vm: str
    damage: Sequence[Damage] = ()
    error: str = ""


def scrub_each(
    target: BackupTarget,
    vms: Sequence[str],
    rate_limit: RateLimit,
    client: PoolClient | None = None,
) -> Iterator[ScrubOutcome]:
    """Scrub the backups of the VMs with these UUIDs, and yield the result for each.

    With `client`, the rate limit follows the pool's setting. On S3, a failed check of a repository
    is yielded before its VMs, as a result without a VM. If `vms` is empty, nothing is checked.

    Raises:
        ClientError: The target is unreadable as a whole.
    """
    # Returns the error of a repository's check or "", and the damage.
    scrub: Callable[[str], tuple[str, list[Damage]]]
    if not vms:
        return
    if isinstance(target, S3Store):
        problem = ""
        rate_limit.wait(client, 0)
        # Backups share their data in the repository, so restic reads it once for all of them.
        if _needs_shared_check(target, vms) and (problem := target.shared.check(rate_limit.mbit)):
            yield ScrubOutcome("", error=problem)
        scrub = partial(_scrub_on_s3, target, rate_limit, client, is_suspect=bool(problem))
    else:
        assert isinstance(target, Store)
        scrub = partial(_scrub_directory, target, partial(rate_limit.wait, client))
    for vm in vms:
        try:
            with wrap_os_error(target.name):
                problem, damage = scrub(vm)
                result = ScrubOutcome(vm, damage, _recording_error(target, vm, damage))
        except OperationError as error:
            problem, result = "", ScrubOutcome(vm, error=str(error))
        if problem:
            yield ScrubOutcome("", error=problem)
        yield result


def _needs_shared_check(target: S3Store, vms: Sequence[str]) -> bool:
    """Return whether any of the VMs may have backups in the shared repository."""
    with suppress(ResticFailed):
        target.list_shared(vms)
        return any(target.shared.names_of(vm) or vm not in target.shared.moved for vm in vms)
    return True


def _scrub_on_s3(
    target: S3Store, rate_limit: RateLimit, client: PoolClient | None, vm: str, *, is_suspect: bool
) -> tuple[str, list[Damage]]:
    """Scrub one VM's backups in both repositories. `is_suspect` concerns the shared one."""
    rate_limit.wait(client, 0)
    mbit, own = rate_limit.mbit, target.own_repository(vm)
    damage = []
    if own is None or target.shared.names_of(vm):
        damage += target.shared.scrub(vm, mbit=mbit, is_suspect=is_suspect)
    if own is None and vm in target.shared.moved:
        raise BackupError(f"{target.name} has lost the VM's repository: see `vmpool backup list`")
    if own is None:
        return "", damage
    problem = own.check(mbit)
    return problem, [*damage, *own.scrub(vm, mbit=mbit, is_suspect=bool(problem))]


def _recording_error(target: BackupTarget, vm: str, found: Sequence[Damage]) -> str:
    """Return an error message if the target has not recorded all `found` damage, or ""."""
    affected = {made for damage in found for made in damage.affected}
    if not affected or not affected.difference(*(x.affected for x in target.damage(vm))):
        return ""
    text = (
        f"the damage cannot be recorded in {target.name}, which may be full or read-only."
        " Make it writable, and scrub again"
    )
    if isinstance(target, S3Store):
        text += ". If its index is damaged, first run a backup, which rebuilds the index"
    return text


def _scrub_directory(
    store: Store, throttle: Callable[[int], None], vm: str
) -> tuple[str, list[Damage]]:
    """Scrub one VM's backups under the scrub lock.

    If damage was found and a backup was added in the meantime, the scrub is repeated (PASSES_MAX
    passes at most), because the new backup may be based on the damaged data.

    Raises:
        BackupError: The VM's listing has skipped entries, and no backup.
    """
    damage: list[Damage] = []
    with wait_for_lock(partial(store.scrub_lock, vm)):
        for _ in range(PASSES_MAX):
            before = store.listing(vm)
            if before.strays and not before.items:
                raise BackupError(before.strays[0].text)
            damage = store.scrub(vm, throttle)
            if not damage or len(store.listing(vm).items) == len(before.items):
                break
    return "", damage
