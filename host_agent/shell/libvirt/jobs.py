"""Reads the libvirt job that is running on a domain, such as a migration or a save.

The conventions of actions.py apply.
"""

from typing import Any, Final

import defusedxml.ElementTree
import libvirt

from host_agent.core.domains.xml import METADATA_NAMESPACE, decode_metadata
from host_agent.shell.libvirt.process import ignoring
from host_agent.shell.libvirt.settings import DOMAIN_LOCK_TIMEOUT_S

OPERATION: Final = libvirt.VIR_DOMAIN_JOB_OPERATION
MIGRATION_OUT: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT
SAVING: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_SAVE
CHECKPOINT: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_SNAPSHOT
SAVES_MEMORY: Final = (SAVING, CHECKPOINT, libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP)
MIGRATION_IN: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_IN


def is_incoming(domain: Any, incarnation: int, job: dict[str, Any]) -> bool:
    """Return whether a paused domain is the incomplete copy of an incoming migration.

    That is the case if its job is an incoming migration, or if the incarnation has no persistent
    definition on this host.
    """
    if job.get(OPERATION) == MIGRATION_IN or not domain.isPersistent():
        return True
    defined = None
    # Unlike XMLDesc, this call never waits for QEMU. It is invalid for a transient domain.
    with ignoring(libvirt.VIR_ERR_NO_DOMAIN_METADATA, libvirt.VIR_ERR_OPERATION_INVALID):
        kind, persistent = libvirt.VIR_DOMAIN_METADATA_ELEMENT, libvirt.VIR_DOMAIN_AFFECT_CONFIG
        element = domain.metadata(kind, METADATA_NAMESPACE, persistent)
        defined = decode_metadata(defusedxml.ElementTree.fromstring(element))
    return defined is None or defined.incarnation != incarnation


def read_activity(domain: Any, timed_out: set[str]) -> tuple[dict[str, Any], int | None]:
    """Return an active domain's `current_job`, and the seconds that a call has waited for its QEMU.

    The second value is None if no call waits. While one does, the job is not queried, because the
    query would wait too. During a job such as a migration, only that query's timeout shows the wait.
    `timed_out` holds the UUIDs of those domains, so that they do not delay every inventory.
    """
    if (wait_s := monitor_wait_s(domain)) is not None:
        return {}, wait_s
    vm_uuid = domain.UUIDString()
    job = None if vm_uuid in timed_out and _is_busy(domain) else _query_job(domain)
    if job is None:
        timed_out.add(vm_uuid)
        return {}, int(DOMAIN_LOCK_TIMEOUT_S)
    timed_out.discard(vm_uuid)
    return job, None


def _is_busy(domain: Any) -> bool:
    """Return whether another call is using the domain's monitor, without waiting for that call."""
    found = domain.connect().domainListGetStats(
        [domain], libvirt.VIR_DOMAIN_STATS_BALLOON, libvirt.VIR_CONNECT_GET_ALL_DOMAINS_STATS_NOWAIT
    )
    return any("balloon.rss" not in stats for _, stats in found)


def monitor_wait_s(domain: Any) -> int | None:
    """Return how long a call has waited for the domain's QEMU; None if none does, or a job runs."""
    try:
        state, _, duration_ms = domain.controlInfo()
    except libvirt.libvirtError:
        return None
    return int(duration_ms) // 1000 if state == libvirt.VIR_DOMAIN_CONTROL_OCCUPIED else None


def current_job(domain: Any) -> dict[str, Any]:
    """Return the statistics of the domain's running job, or {} if there is none.

    A failed query also yields {}. For an incoming migration, the result contains only the
    operation.
    """
    return _query_job(domain) or {}


def _query_job(domain: Any) -> dict[str, Any] | None:
    """Return `current_job`, or None if the query has timed out behind another call."""
    try:
        job: dict[str, Any] = domain.jobStats()
    except libvirt.libvirtError as error:
        if error.get_error_code() == libvirt.VIR_ERR_OPERATION_TIMEOUT:
            return None
        # During an incoming migration, the call fails with "migration statistics are available only
        # on the source host".
        is_migrating_in = error.get_error_code() == libvirt.VIR_ERR_OPERATION_UNSUPPORTED
        return {OPERATION: MIGRATION_IN} if is_migrating_in else {}
    return {} if job.get("type", 0) == libvirt.VIR_DOMAIN_JOB_NONE else job
