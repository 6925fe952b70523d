"""Connects the store monitor to the NATS, API and services of an installed machine."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from shared.alerts.alert_type import AlertType
from shared.messaging.nats_bus import Credentials, NatsKeyValue, connect_in_background
from shared.messaging.stores import REPAIR_KEY
from shared.messaging.topics import Topics
from shared.process.background import in_background
from shared.tls.contexts import TlsSettings
from vmpool.client.alerts import create_alert, resolve_alert
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target
from vmpool.machine.config.machine_files import (
    ARBITER_UNIT,
    CA_FILE,
    MASTER,
    MASTER_SEED,
    NATS_STORE,
    nats_urls,
)
from vmpool.machine.config.nats_config import CLIENT_PORT, SERVER
from vmpool.machine.config.plan import MASTERS, Machine, Plan
from vmpool.machine.joining.client import api_target
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.full_disk import (
    LocalServer,
    query_failed_write,
    read_disk_state,
    restart_after_full_disk,
)
from vmpool.machine.log_store.monitor import RepairMethod, StoreMonitor
from vmpool.machine.log_store.restore import ReplicaRestore
from vmpool.machine.log_store.resync import PeerResync
from vmpool.machine.log_store.server_version import ServerVersion
from vmpool.machine.system.services import NATS, ServiceManager

PLAN_POLL_INTERVAL_S: Final = 10.0
# Other machines repeat a status request that gets no response.
PING_INTERVAL_S: Final = 3.0


async def monitor_local_store(plans: PlanStore, machine: Machine, services: ServiceManager) -> None:
    """Monitor and repair the local log store until cancelled.

    nats-server is also restarted after a full disk. The monitor is restarted whenever the masters
    or the number of replicas change. It is idle while the only replica of the event log is on
    another machine.
    """
    while True:
        plan = latest = await asyncio.to_thread(plans.read)
        async with in_background(partial(_run_monitor, plan, machine, services)):
            while _monitor_settings(latest) == _monitor_settings(plan):
                await asyncio.sleep(PLAN_POLL_INTERVAL_S)
                latest = await asyncio.to_thread(plans.read)


def _monitor_settings(plan: Plan) -> tuple[object, ...]:
    """Return the parts of the plan whose change requires a restart of the monitor.

    Other parts change more often, and each restart discards the pending alerts.
    """
    return plan.replicas, [(machine.name, machine.address) for machine in plan.master_machines]


async def _run_monitor(plan: Plan, machine: Machine, services: ServiceManager) -> None:
    if plan.replicas < MASTERS and machine.name != (plan.arbiter or plan.master_machines[0].name):
        return  # The only replica of the event log is on another machine.
    topics, directory = Topics(plan.pool), Path("/") / NATS_STORE
    tls = TlsSettings(authority=f"/{CA_FILE}").client_context()
    credentials = Credentials(nkey_seed_file=f"/{MASTER_SEED}", tls=tls)
    # With a single replica, a repair could restore only the newest published events.
    expendable = topics.event_stream if plan.replicas < MASTERS else ""
    scanner = StoreScanner(
        directory,
        gapless=topics.log_stream,
        expendable=expendable,
        server=ServerVersion(machine.address),
    )
    alerts = MachineAlerts(partial(api_target, plan), machine.name)
    async with connect_in_background(
        nats_urls(plan),
        name="vmpool-machine",
        credentials=credentials,
        ping_interval_s=PING_INTERVAL_S,
    ) as bus:
        method: RepairMethod
        if plan.replicas < MASTERS:
            method = ReplicaRestore(
                machine.name,
                directory,
                Path("/") / MASTER,
                services=services,
                pool=api_target(plan),
                is_only_master=len(plan.master_machines) == 1,
            )
        else:
            method = PeerResync(
                machine.name,
                directory,
                bus,
                topics,
                NatsKeyValue(bus, topics.leader_bucket, REPAIR_KEY),
                services=services,
                masters=[each.name for each in plan.master_machines],
                scan=lambda: scanner.scan(is_urgent=True),
            )
        async with in_background(partial(_restart_servers, plan, machine, services)):
            await StoreMonitor(
                machine.name, scanner, bus, topics, repair_method=method, pool_alerts=alerts
            ).run()


async def _restart_servers(plan: Plan, machine: Machine, services: ServiceManager) -> None:
    """Restart this machine's nats-server and arbiter after a full disk, until cancelled."""
    tls = TlsSettings(authority=f"/{CA_FILE}").client_context()
    system = Credentials(user=SERVER, password=plan.nats_passwords[SERVER], tls=tls)
    servers = [LocalServer(NATS, machine.address, CLIENT_PORT, plan.replicas < MASTERS)]
    if plan.arbiter == machine.name:
        servers.append(LocalServer(ARBITER_UNIT, "127.0.0.1", CLIENT_PORT + 1))
    await restart_after_full_disk(
        servers,
        services,
        read_disk=partial(read_disk_state, Path("/") / NATS_STORE),
        has_failed_write=partial(
            query_failed_write, f"tls://{machine.address}:{CLIENT_PORT}", system
        ),
    )


class MachineAlerts:
    """The pool's alerts about the machine with this name, through the API at `target`."""

    def __init__(self, target: Callable[[], Target], name: str) -> None:
        self._target = target
        self._name = name

    async def create(self, alert_type: AlertType, text: str) -> None:
        """See `PoolAlerts.create`."""
        await self._call(lambda client: create_alert(client, alert_type, text, about=self._name))

    async def resolve(self, alert_type: AlertType) -> None:
        """See `PoolAlerts.resolve`."""
        await self._call(lambda client: resolve_alert(client, alert_type, self._name))

    async def _call(self, function: Callable[[PoolClient], None]) -> None:
        def call() -> None:
            with open_client(self._target()) as client:
                function(client)

        try:
            await asyncio.to_thread(call)
        except ClientError as error:
            raise OSError(str(error)) from error
