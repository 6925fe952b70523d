"""Reads the libvirt job that is running on a domain, such as a migration or a save.

The conventions of actions.py apply.
"""

from typing import Any, Final

import libvirt

from host_agent.core.domains.xml import read_metadata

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
    defined = read_metadata(domain.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE))
    return defined is None or defined.incarnation != incarnation


def is_monitor_occupied(domain: Any) -> bool:
    """Return whether a call waits for the domain's QEMU, and no job such as a migration runs.

    `current_job` would then wait for that call, for 30 s if the guest's storage has stalled.
    """
    try:
        return bool(domain.controlInfo()[0] == libvirt.VIR_DOMAIN_CONTROL_OCCUPIED)
    except libvirt.libvirtError:
        return False


def current_job(domain: Any) -> dict[str, Any]:
    """Return the statistics of the domain's running job, or {} if there is none.

    A failed query also yields {}. For an incoming migration, the result contains only the
    operation.
    """
    try:
        job: dict[str, Any] = domain.jobStats()
    except libvirt.libvirtError as error:
        # During an incoming migration, the call fails with "migration statistics are available only
        # on the source host".
        is_migrating_in = error.get_error_code() == libvirt.VIR_ERR_OPERATION_UNSUPPORTED
        return {OPERATION: MIGRATION_IN} if is_migrating_in else {}
    return {} if job.get("type", 0) == libvirt.VIR_DOMAIN_JOB_NONE else job
