"""Common parts of storage operations: acceptance, host selection and the saga type.

A new disk is recorded in the event log only when it is complete. If a command fails, its host has
removed everything that it had created.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.host_conditions import prefer_healthy, storage_usage
from pool_master.core.rules.managed_state import is_validation
from pool_master.core.rules.storage.disks import hosts_with_access
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from shared.backup.managed_state import OwningJob
from shared.protocol.fields import struct_from
from shared.protocol.messages import CommandFailed, HostAction
from shared.protocol.storage import StorageObservation
from shared.xenapi.errors import HostOffline
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, TaskRef, derive, derive_ref


def accept_storage(
    context: Context, kind: StorageTask, *, host: HostRef, sr: SrRef, **more: Any
) -> sev.StorageOperationAccepted:
    """Return the event that starts the storage operation of an API call on `host`.

    The operation runs under the call's task. `more` holds further fields of the event, such as
    `vdi`, `new_disks` or `arguments`.
    """
    return begin_storage(context.command_id, context.label, kind, host=host, sr=sr, **more)


def begin_storage(
    identity: str,
    label: str,
    kind: StorageTask,
    *,
    host: HostRef,
    sr: SrRef,
    arguments: args.StorageArguments | None = None,
    **more: Any,
) -> sev.StorageOperationAccepted:
    """Return the event that starts a storage operation, which then ends exactly once (I5).

    Args:
        identity: a string that is unique to the operation. Its task is derived from it.
        label: the name of the task.
        more: further fields of the event, such as `vdi` or `new_disks`.
    """
    return sev.StorageOperationAccepted(
        task=TaskRef(derive_ref(identity, "task")),
        task_uuid=derive(identity, "task"),
        name_label=label,
        kind=kind,
        host=host,
        sr=sr,
        identity=identity,
        arguments=arguments,
        **more,
    )


def choose_storage_host(
    pool: Pool, sr: SrRef, context: Context, *, first: HostRef = NULL_HOST
) -> HostRef:
    """Return a live host that can access the SR. The caller has checked that one exists."""
    host = host_for_srs(pool, [sr], context, first=first)
    assert host is not None
    return host


def validated_host(pool: Pool, job: OwningJob | None) -> HostRef:
    """Return the host that should execute the storage operations on a job's disk, or NULL_HOST.

    A validation names the host under test as the job's ID. With a random host, a fault of one host
    would fail the checks of the others at random, and could go unnoticed in its own checks.
    """
    if job is None or not is_validation(job):
        return NULL_HOST
    responsive = (x for x in pool.hosts.values() if not x.is_unresponsive)
    return next((host.ref for host in responsive if host.uuid == job.id), NULL_HOST)


def host_for_srs(
    pool: Pool, srs: Iterable[SrRef], context: Context, *, first: HostRef = NULL_HOST
) -> HostRef | None:
    """Return a live host that can access all the SRs, preferring `first`, or else None."""
    distinct = list(dict.fromkeys(srs))
    hosts = hosts_with_access(pool, distinct)
    if first in hosts or not hosts:
        return first if hosts else None
    return pick_host(pool, hosts, distinct, context)


def pick_host(pool: Pool, hosts: list[HostRef], srs: list[SrRef], context: Context) -> HostRef:
    """Return a random host from a non-empty list, for an operation on these SRs.

    The least impaired hosts are preferred. Among them, enabled hosts are preferred, because a host
    in maintenance mode may reboot.
    """
    hosts = [host for host in hosts if not pool.hosts[host].is_outdated] or hosts
    hosts = prefer_healthy(pool, hosts, storage_usage(pool, srs))
    hosts = [host for host in hosts if pool.hosts[host].enabled] or hosts
    return hosts[int(len(hosts) * context.chance)]


# --- results and steps


def task_succeeded(operation: StorageOperationRecord, result: str = "") -> ev.TaskSucceeded:
    """Return the event that ends the operation's task successfully.

    `result` is the reference of the new object, if the operation created exactly one.
    """
    return ev.TaskSucceeded(
        task=operation.task, result=f"<value>{result}</value>" if result else ""
    )


def fail_host_offline(_pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    """Return the event that fails an operation with HOST_OFFLINE after the loss of its host."""
    error = tuple(HostOffline(operation.host).description)
    return [ev.TaskFailed(task=operation.task, error_info=error)]


def record_sr_size(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the event that updates the SR's size and usage, if the host reports a change.

    A report in which both values are 0 is ignored.
    """
    sr = pool.srs.get(operation.sr)
    sizes = (observed.physical_size, observed.physical_utilisation)
    if sr is None or sizes == (0, 0):
        return []
    is_same = sizes == (sr.physical_size, sr.physical_utilisation)
    if is_same and observed.shared_space in {None, sr.shared_space}:
        return []
    return [struct_from(sev.SrMeasured, observed, sr=sr.ref)]


def _no_events(*_: object) -> list[ev.Event]:
    return []


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageSaga:
    """The steps and outcomes of one kind of storage operation, like `Saga` for VMs.

    Attributes:
        steps: one function per step. It returns the host's action, or None if there is nothing to
            send. The last function also serves all later steps.
        on_success: returns the events after a successful step. They advance the operation, or
            record its changes and end it.
        on_failure: returns the events that precede the end of a failed operation.
        on_host_lost: returns all events that follow when the host is declared dead.
    """

    steps: tuple[Callable[[Pool, StorageOperationRecord], HostAction | None], ...]
    on_success: Callable[
        [Pool, StorageOperationRecord, StorageObservation, Context], list[ev.Event]
    ]
    on_failure: Callable[[Pool, StorageOperationRecord, CommandFailed], list[ev.Event]] = _no_events
    on_host_lost: Callable[[Pool, StorageOperationRecord], list[ev.Event]] = fail_host_offline
