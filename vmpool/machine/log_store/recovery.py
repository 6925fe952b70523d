"""Makes this machine the only master of a pool that has lost the majority of its masters.

Problem: NATS cannot form a quorum again, and cannot remove voters without one.

Mechanism: `vmpool pool recover` stores a request, and the machine service executes it. It stops the
master and the nats-servers, revokes the other masters, and sets the log stores aside. The machine is
then configured like the first machine of a new pool, and the event log is restored from its log
replica, with the verification of `vmpool pool restore`.

Safety:
- The request is the commit point. It is deleted last, and until then the machine service does
  nothing else. After any interruption, all steps are repeated.
- The log replica is verified before the request is stored, and only ever appended to.
- The master waits while the event log is empty or being restored (restore_guard.py), so it cannot
  lead before the log records the restore.
"""

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from pool_master.shell.log.restore import mark_restored_from_backup
from shared.process.files import fsync_directory, remove_durably, rename_durably
from vmpool.client.errors import ClientError
from vmpool.client.log_location import locate_log, restore_log
from vmpool.machine.config.machine_files import LOCAL, MASTER, NATS_STORE, ROOT, write_private
from vmpool.machine.config.plan import DeployError, Machine, Plan
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.restored_pool import without_masters
from vmpool.machine.log_store.resync import QUARANTINE_DIRECTORY
from vmpool.machine.system import services as units
from vmpool.machine.system.install import install_arbiter

REQUEST: Final = LOCAL / "recovery.json"
STORES: Final = (NATS_STORE, NATS_STORE.with_name("nats-arbiter"))
RETRY_DELAY_S: Final = 10.0

log = structlog.get_logger(__name__)


class RecoveryRequest(Struct, frozen=True, kw_only=True):
    """A confirmed request for a recovery. The field names are part of the stored format.

    Attributes:
        requested_at_s: the Unix time of the confirmation.
        failures: the number of failed attempts.
        error: the reason why the last attempt has failed.
    """

    requested_at_s: int
    failures: int = 0
    error: str = ""


def read_request(root: Path = ROOT) -> RecoveryRequest | None:
    """Return the request of the unfinished recovery, or None if there is none."""
    try:
        return msgspec.json.decode((root / REQUEST).read_bytes(), type=RecoveryRequest)
    except FileNotFoundError:
        return None


def store_request(request: RecoveryRequest, root: Path = ROOT) -> None:
    """Store a request durably. The machine service executes it within seconds."""
    write_private(root / REQUEST, msgspec.json.encode(request))


class Recovery:
    """Executes the stored request on the machine `me`.

    `synchronize` updates the machine's address, certificates and configuration files, and returns
    the plan.
    """

    def __init__(
        self,
        store: PlanStore,
        me: Machine,
        *,
        services: units.ServiceControl,
        synchronize: Callable[[], Plan],
    ) -> None:
        self._store, self._me = store, me
        self._services, self._synchronize = services, synchronize

    async def run(self) -> None:
        """Return when no request is left. A failure is stored in the request, and retried."""
        while request := await asyncio.to_thread(read_request):
            log.warning("machine.recovering", failures=request.failures)
            try:
                await self._attempt(request)
            except (DeployError, ClientError, OSError) as error:
                log.warning("machine.recovery_failed", why=str(error))
                failed = replace(request, failures=request.failures + 1, error=str(error))
                with suppress(OSError):
                    await asyncio.to_thread(store_request, failed)
                await asyncio.sleep(RETRY_DELAY_S)

    async def _attempt(self, request: RecoveryRequest) -> None:
        for name in (units.MASTER, *units.NATS_SERVERS):
            await self._services.stop(name)
        await asyncio.to_thread(self._reconfigure, request)
        for name in units.NATS_SERVERS:
            await self._services.start_again(name)
        location = await asyncio.to_thread(locate_log, "", ROOT / MASTER)
        restoring = restore_log(location, [location.replica_path], "stop it first")
        async with restoring as (_plan, count, event_log, replica):
            evidence = f"it was recovered from the log replica of {self._me.name}"
            await mark_restored_from_backup(
                event_log, replica, lambda: time.time_ns() // 1_000, evidence=evidence
            )
        # The master starts first, because nothing would start it after the request is gone.
        await self._services.start_again(units.MASTER)
        await asyncio.to_thread(remove_durably, ROOT / REQUEST)
        log.warning("machine.recovered", records=count)

    def _reconfigure(self, request: RecoveryRequest) -> None:
        self._store.change(partial(without_masters, survivor=self._me))
        for directory in STORES:
            set_store_aside(ROOT / directory, f"before-recovery-{request.requested_at_s}")
        # An interrupted repair of the old store must not be completed on the new one.
        shutil.rmtree(ROOT / NATS_STORE / QUARANTINE_DIRECTORY, ignore_errors=True)
        plan = self._synchronize()
        install_arbiter(plan, *plan.master_machines)


def set_store_aside(directory: Path, name: str) -> None:
    """Empty a nats-server's store. The original, which may have more records, is kept as `name`.

    If `name` exists, the store is from an earlier attempt, and is deleted.
    """
    store, kept = directory / "jetstream", directory / name
    if not store.exists():
        return
    if kept.exists():
        shutil.rmtree(store)
        fsync_directory(directory)
    else:
        rename_durably(store, kept)
