"""Reads libvirt's running job on a domain: a migration, a save or a copy.

Rules: as in actions.py.
"""

from typing import Any, Final

import libvirt

from host_agent.core.domains.xml import read_metadata

OPERATION: Final = libvirt.VIR_DOMAIN_JOB_OPERATION
GOING_OUT: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT
SAVING: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_SAVE
CHECKPOINT: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_SNAPSHOT
SAVES_MEMORY: Final = (SAVING, CHECKPOINT, libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP)
COMING_IN: Final = libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_IN


def is_incoming(domain: Any, incarnation: int, job: dict[str, Any]) -> bool:
    """Return whether a paused domain is an incoming copy: according to its job, or because it was never defined here."""
    if job.get(OPERATION) == COMING_IN or not domain.isPersistent():
        return True
    defined = read_metadata(domain.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE))
    return defined is None or defined.incarnation != incarnation


def job_of(domain: Any) -> dict[str, Any]:
    """Return the running job of a domain; empty if there is none, or the driver has no jobs."""
    try:
        job: dict[str, Any] = domain.jobStats()
    except libvirt.libvirtError as error:
        # For an incoming migration it only fails with "migration statistics are available only on the source host".
        comes_in = error.get_error_code() == libvirt.VIR_ERR_OPERATION_UNSUPPORTED
        return {OPERATION: COMING_IN} if comes_in else {}
    return {} if job.get("type", 0) == libvirt.VIR_DOMAIN_JOB_NONE else job
