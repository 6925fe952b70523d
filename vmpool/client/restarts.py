"""Reads and formats the restarts that the pool has scheduled."""

from typing import Final

from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

# The errors that mean that the list is not available: a scoped role may not read it, or the session
# shows a past state.
_UNAVAILABLE: Final = ("RBAC_PERMISSION_DENIED", "OPERATION_NOT_ALLOWED")
LINES_MAX: Final = 20


def pending_restarts(client: PoolClient) -> dict[str, str]:
    """Return the reason for each pending restart, by VM reference.

    The result is empty if this session cannot read the pending restarts.
    """
    return _reasons_by_vm(client, "pool.ha_get_pending_restarts")


def storage_loss_exceptions(client: PoolClient) -> dict[str, list[str]]:
    """Return, by reason, the names of the protected VMs that a storage loss would not restart."""
    reasons = _reasons_by_vm(client, "pool.ha_compute_storage_loss_exceptions")
    vms = read_tables(client, {"vm": ("name_label",)})["vm"] if reasons else {}
    names: dict[str, list[str]] = {}
    for vm in sorted(reasons.keys() & vms.keys(), key=lambda ref: vms[ref]["name_label"]):
        names.setdefault(reasons[vm], []).append(vms[vm]["name_label"])
    return names


def _reasons_by_vm(client: PoolClient, method: str) -> dict[str, str]:
    try:
        return dict(client.call(method))
    except ApiError as refusal:
        if refusal.code not in _UNAVAILABLE:
            raise
        return {}


def restart_lines(client: PoolClient) -> tuple[str, ...]:
    """Return a line for each of the first LINES_MAX pending restarts, and a count of the rest."""
    reasons = pending_restarts(client)
    lines = [
        f"{client.call('VM.get_name_label', vm)} is to be restarted: {reason}"
        for vm, reason in list(reasons.items())[:LINES_MAX]
    ]
    if len(reasons) > LINES_MAX:
        lines.append(f"{len(reasons) - LINES_MAX} more VMs are to be restarted.")
    return tuple(lines)
