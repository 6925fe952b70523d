"""Raises an alert for each master whose password file has ignored lines."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from pool_master.core.rules.alerts import active_alert
from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool
from pool_master.shell.election.registry import MasterRegistry
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.periodic_jobs import periodic

ALERT: Final = catalog.PASSWORD_FILE_LINE_IGNORED


@dataclass(frozen=True, slots=True)
class PasswordFileAlerts:
    """Follows the masters' registry entries. `current_writer` returns None on a standby master."""

    current_writer: Callable[[], Writer | None]
    registry: MasterRegistry
    _reported: dict[str, str] = field(default_factory=dict)

    @periodic("alerts about password files", every_s=30.0, first_s=2.0)
    async def report(self) -> None:
        """Raise and resolve the alerts. This master does not repeat one that a user has dismissed.

        The alert of a stopped master stays until its machine has left the pool.
        """
        if (writer := self.current_writer()) is None:
            return
        masters = {**self.registry.entries, self.registry.me.name: self.registry.me}
        machines = {each["name"] for each in writer.pool.record.machines.values()}
        texts = {
            name: each.password_file_problem and _describe(name, each.password_file_problem)
            for name, each in masters.items()
            if each.password_file_problem is not None
        }

        def has_ended(alert: Alert) -> bool:
            if alert.about in texts:
                return alert.body != texts[alert.about]
            return bool(machines) and alert.about not in {*machines, *masters}

        await resolve_alerts(writer, ALERT, has_ended)
        for name, text in texts.items():
            if text and text != self._reported.get(name) and not _is_active(writer.pool, name):
                await raise_alert(writer, ALERT, f"{ALERT}/{text}", text, about=name)
            if not text or _is_active(writer.pool, name):
                self._reported[name] = text


def _is_active(pool: Pool, master: str) -> bool:
    return active_alert(pool, ALERT, pool.record.uuid, master) is not None


def _describe(master: str, problem: str) -> str:
    return (
        f"In the password file of the master {master}, {problem}. Run `vmpool doctor` on that "
        "machine to see how to repair the file."
    )
