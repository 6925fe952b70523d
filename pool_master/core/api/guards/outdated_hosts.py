"""Refuses a call that would give new work to a host with release 0.2.0 (rules/outdated_hosts.py)."""

from typing import Final

from pool_master.core.reconciler.kinds import KINDS
from pool_master.core.rules.outdated_hosts import is_new_work
from pool_master.core.state.derived import Index
from pool_master.core.state.host import Host
from pool_master.core.state.pool import HostOperationRecord, Pool
from shared.protocol.version import outdated_host_error
from shared.xenapi.errors import OperationNotAllowed

_OUTDATED_HOSTS: Final = Index[Host]("hosts", lambda host: host.is_outdated)


def assert_no_work_for_outdated_hosts(before: Pool, after: Pool) -> None:
    """Raise OperationNotAllowed if a call has accepted an operation that such a host would fail."""
    for host in _OUTDATED_HOSTS.find(before):
        for task, operation in after.operations.items():
            if task in before.operations or not isinstance(operation, HostOperationRecord):
                continue
            kind = KINDS[operation.object_class]
            if operation.host == host.ref and is_new_work(kind.action(after, operation)):
                raise OperationNotAllowed(outdated_host_error(host.name_label))
