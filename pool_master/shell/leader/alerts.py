"""Raises and resolves the alerts about problems that only the leader's periodic jobs can see."""

from collections.abc import Callable

import structlog

from pool_master.core.log.events import Event
from pool_master.core.rules.alerts import active_alerts, resolve
from pool_master.core.state.alert import Alert, new_alert_event
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.log.writer import Proposal, Writer
from shared.alerts.alert_type import AlertType
from shared.xenapi.enums import AlertStatus, MessageClass
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import MessageRef, derive_ref

log = structlog.get_logger(__name__)


async def raise_alert(
    writer: Writer,
    alert_type: AlertType,
    command_id: str,
    text: str,
    *,
    about: str = "",
    host: Host | None = None,
    priority: int | None = None,
) -> None:
    """Create an alert about `host` or the pool. A failure is only logged.

    Args:
        command_id: identifies the alert. If it exists already, a new one is created only if the
            problem was resolved and has returned.
        about: the name of the affected part, such as a master or a schedule.
        priority: overrides the priority of the type.
    """

    def decide(pool: Pool) -> list[Event]:
        # Only a new alert is sent, so a resolved one is not reused.
        identity = command_id
        while known := pool.alerts.get(MessageRef(derive_ref(identity, "message"))):
            if known.status is not AlertStatus.RESOLVED:
                return []
            identity = f"{command_id}/{known.uuid}"
        event = new_alert_event(
            identity,
            alert_type,
            text,
            cls=MessageClass.HOST if host else MessageClass.POOL,
            obj_uuid=(host or pool.record).uuid,
            about=about,
            priority=priority,
        )
        return [event]

    await _submit(writer, alert_type, command_id, decide)


async def resolve_alerts(
    writer: Writer, alert_type: AlertType, has_ended: Callable[[Alert], bool]
) -> None:
    """Resolve the active alerts of a type whose problem has ended. A failure is only logged."""

    def decide(pool: Pool) -> list[Event]:
        return resolve(filter(has_ended, active_alerts(pool, alert_type)))

    if decide(writer.pool):
        command_id = f"resolved/{alert_type}/{writer.term}/{writer.tail.position}"
        await _submit(writer, alert_type, command_id, decide)


async def _submit(
    writer: Writer, alert_type: AlertType, command_id: str, decide: Callable[[Pool], list[Event]]
) -> None:
    try:
        context = writer.context(command_id, alert_type.name)
        await writer.submit(Proposal.from_context(context, decide))
    except XenApiError as error:
        log.info("alert.not_recorded", name=alert_type.name, why=str(error))
