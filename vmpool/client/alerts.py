"""Records the outcomes of operations that run outside the master as alerts in the pool.

The event log also records who created each alert, and when.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.xenapi.vm_keys import backup_schedule_label
from vmpool.client.errors import ApiError, ClientError, Interrupted, OperationError
from vmpool.client.lookup import pool_uuid
from vmpool.client.output.advice import explain
from vmpool.client.pool_client import PoolClient, add_names
from vmpool.client.progress import Notice, Progress


def create_alert(
    client: PoolClient,
    alert_type: AlertType,
    text: str,
    *,
    vm: str = "",
    about: str = "",
    priority: int | None = None,
) -> None:
    """Create an alert about a VM, or about the pool if no VM is given or it no longer exists.

    Args:
        vm: The VM's UUID.
        about: The alert's `about` field. If the VM no longer exists, it defaults to `vm`.
        priority: Overrides the priority of the type.
    """
    name, priority = alert_type.name, priority or alert_type.priority
    if vm:
        try:
            client.call("message.create", name, priority, "VM", vm, text, about)
        except ApiError as refusal:
            if refusal.code != "UUID_INVALID":
                raise
        else:
            return
    client.call("message.create", name, priority, "Pool", pool_uuid(client), text, about or vm)


def resolve_alert(client: PoolClient, alert_type: AlertType, about: str) -> None:
    """Resolve the pool's active alerts of this type with this `about` field, if there are any."""
    client.call("message.resolve", alert_type.name, pool_uuid(client), about)


def alert_schedule_failure(client: PoolClient, schedule: str, reason: object) -> None:
    """Create a VM_BACKUP_FAILED warning with `reason` for the named backup schedule."""
    text = f"{backup_schedule_label(schedule)}: {reason}"
    create_alert(client, catalog.VM_BACKUP_FAILED, text, about=schedule)


def describe_error(client: PoolClient, error: ClientError) -> str:
    """Return the message of an error. For a XenAPI error, add object names and advice.

    The names are looked up in the pool, and stored in the error's `names`.
    """
    if not isinstance(error, ApiError):
        return str(error)
    add_names(client, error)
    return explain(error)


@dataclass(frozen=True, slots=True)
class AlertingBatch:
    """Runs an operation on several VMs. A failure creates an alert, and the others continue.

    `alert_type` is the alert to raise, and `failed` collects the names of the VMs that failed.
    """

    client: PoolClient
    progress: Progress
    alert_type: AlertType
    # The prefix of the text for failures that do not concern one VM.
    subject: str = ""
    # The alerts' `about` field. Only a success with the same value resolves them.
    about: str = ""
    failed: list[str] = field(default_factory=list)

    @contextmanager
    def item(self, name: str = "", vm: str = "") -> Iterator[None]:
        """Convert a `ClientError` in the block to an alert, and let the batch continue.

        The failure is also reported to `progress`, and `name` is added to `failed`. `Interrupted`
        is re-raised without an alert.

        Args:
            name: The VM's name. If it is empty, the error is re-raised after the alert.
            vm: The VM's UUID.
        """
        try:
            yield
        except Interrupted:
            raise
        except ClientError as error:
            reason = describe_error(self.client, error)
            subject = name or self.subject
            text = f"{subject}: {reason}" if subject else reason
            create_alert(self.client, self.alert_type, text, vm=vm, about=self.about)
            if not name:
                raise
            self.progress.notify(text, Notice.ERROR)
            self.failed.append(name)

    def finish(self, summary: str, advice: str = "") -> None:
        """Raise an `OperationError` with `summary`, the failed VMs and `advice`, if any VM failed."""
        if self.failed:
            raise OperationError(f"{summary}: {', '.join(self.failed)}{advice and f'. {advice}'}")
