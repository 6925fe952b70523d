"""Raises an alert while a pool with a backup schedule has no recent backup of its own state."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, timedelta
from typing import Final

from pool_master.core.protection.backup.pool_backups import schedules_without_pool_backup
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.periodic_jobs import periodic
from shared.protocol.codec import datetime_from_us

ALERT: Final = catalog.POOL_BACKUP_MISSING
# The time for the first pool backup of a new schedule.
GRACE_PERIOD: Final = timedelta(minutes=1)
TARGETS_LISTED_MAX: Final = 5


@dataclass(slots=True)
class PoolBackupAlert:
    """Follows the pool's state. `current_writer` returns None on a standby master."""

    current_writer: Callable[[], Writer | None]
    _active_on: date | None = None

    @periodic("alert about pool backups", every_s=10.0)
    async def report(self) -> None:
        """Raise or resolve the alert. A dismissed alert returns on the next day."""
        if (writer := self.current_writer()) is None:
            return
        now, schedules = datetime_from_us(writer.now_us()), writer.pool.record.schedules
        if not (lacking := schedules_without_pool_backup(writer.pool, now)):
            self._active_on = None
            await resolve_alerts(writer, ALERT, lambda _: True)
            return
        is_new = all(abs(now - schedules[name].since) < GRACE_PERIOD for name in lacking)
        if not (is_new or self._active_on == now.date() or active_alerts(writer.pool, ALERT)):
            command_id = f"{ALERT}/{writer.term}/{writer.tail.position}"
            await raise_alert(writer, ALERT, command_id, _describe(writer.pool, lacking))
        if active_alerts(writer.pool, ALERT):
            self._active_on = now.date()


def _describe(pool: Pool, lacking: list[str]) -> str:
    schedules = pool.record.schedules
    targets = join_truncated([schedules[x].settings.target for x in lacking], TARGETS_LISTED_MAX)
    advice = "Run `vmpool pool backup` to create one, or to see why that fails."
    if not any(each.recovery_key_id for each in schedules.values()):
        advice = (
            "If the pool has no recovery key yet, run `sudo vmpool pool recovery-key` on a master, "
            "and keep the key outside the pool. Otherwise `vmpool pool backup` shows the cause."
        )
    return f"There is no recent backup of the pool's state in {targets}. {advice}"
