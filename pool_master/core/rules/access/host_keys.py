"""Whether a host's keys still count."""

from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool


def has_revoked_keys(pool: Pool, host: Host) -> bool:
    """Return whether the host is being removed, and the revocation of its keys has begun.

    Such a host gets no lease, although the process that renews its lease during an agent restart
    may still request one.
    """
    task = pool.ejection_of(host.uuid)
    return task is not None and pool.tasks[task].progress >= KEY_REVOCATION_PROGRESS


def is_member(pool: Pool, host: Host) -> bool:
    """Return whether the leader's machine lists the host, which ends with `vmpool host revoke`.

    A pool that is not installed has no such list.
    """
    return not pool.record.machines or host.uuid in pool.record.machines
