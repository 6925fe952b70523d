"""The machine service (`vmpool pool run`), which maintains this machine's membership.

On every machine, it polls the masters for the plan, renews certificates, installs requested
updates and patches, keeps the services' configuration up to date, and holds the system disk's ballast.

On a master, it also serves the membership protocol, updates nats-server's configuration, repairs a
damaged log store, adds new machines as hosts, and runs queued jobs. The first master replicates the
event log to new masters. On a machine without a master, it redirects API clients to the leader. On a
tiebreaker, it powers the machine off when the whole pool is shut down.
"""

import asyncio
import contextlib
import random
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import structlog
from msgspec import structs
from starlette.applications import Starlette

from host_agent.shell.incoming_migration.foreign import foreign_ca_additions
from host_agent.shell.machine import CLONE_ADVICE, CLONE_ERROR, is_clone
from host_agent.shell.power import is_system_stopping
from host_agent.shell.qemu.system_disk import SystemDisks, state_directories
from pool_master.shell.http.forwarding import Forwarder
from pool_master.shell.http.join_tokens import PORT
from pool_master.shell.process.tls import server_context
from pool_master.shell.server.protocol import HttpLimits
from pool_master.shell.server.server import TcpListener, serve_http
from pool_master.shell.transfers.updates import PACKAGES
from shared.process.internal_errors import InternalErrorHandler, restarting_task_group
from shared.process.periodic_jobs import PeriodicJobs, periodic
from shared.process.text_files import read_text_file
from shared.tls.certificates import CertificateFiles
from shared.tls.contexts import TlsSettings
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target
from vmpool.machine.config.machine_files import (
    AGENT,
    AGENT_DATA,
    ARBITER,
    ARBITER_UNIT,
    CA_FILE,
    ETC,
    KEY_FILES,
    LOCAL,
    MASTER,
    MASTER_DATA,
    NATS,
    NATS_UNIT,
    ROOT,
    Identity,
    authority_files,
    needs_restart,
    plan_dependent_files,
    with_plan,
    write_private,
)
from vmpool.machine.config.nats_config import needs_nats_restart
from vmpool.machine.config.plan import (
    MASTERS,
    DeployError,
    Installation,
    Machine,
    Plan,
    Revoked,
    with_host_added,
    with_installation_failure,
    with_member_address,
    with_renewed_authority,
    without_arbiter,
)
from vmpool.machine.config.service_keys import Service, ServiceKeys
from vmpool.machine.jobs.assistants import Assistants
from vmpool.machine.jobs.dispatcher import RESPONSE_TIMEOUT_S, JobDispatcher, worker_command
from vmpool.machine.jobs.ejection import report_machines_periodically
from vmpool.machine.jobs.installation import (
    NOT_INSTALLED,
    install,
    is_installer_running,
    pending_installation,
    request_proxy,
)
from vmpool.machine.jobs.new_versions import check_for_new_versions
from vmpool.machine.jobs.pool_backups import PoolBackupTimer
from vmpool.machine.jobs.pool_patch import check_packages_daily
from vmpool.machine.jobs.relocated_storage import follow_storage_periodically
from vmpool.machine.jobs.shutdown import (
    TiebreakerShutdown,
    call_in_thread,
    pause_ha_before_shutdown,
)
from vmpool.machine.joining.api_redirect import make_forwarder, make_redirect_app
from vmpool.machine.joining.client import ConnectionCache, api_target, fetch_plan
from vmpool.machine.joining.key_renewal import KeyRenewal
from vmpool.machine.joining.messages import API_PORT, MemberRequest
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.revocation import (
    RevocationExchange,
    assert_not_revoked,
    is_this_machine_revoked,
)
from vmpool.machine.joining.server import make_app
from vmpool.machine.log_store.local_store import MachineAlerts, monitor_local_store
from vmpool.machine.log_store.recovery import Recovery, read_request
from vmpool.machine.log_store.replication import remove_replaced_voters, replaced_masters, replicate
from vmpool.machine.log_store.system_disk import Ballast, MasterDiskAlert
from vmpool.machine.patching.responder import PatchResponder
from vmpool.machine.system.addresses import AddressTracker
from vmpool.machine.system.install import install_master, replace_files
from vmpool.machine.system.services import (
    NATS_SERVERS,
    ChildServices,
    ServiceManager,
    SystemdServices,
    has_systemd,
    unit_file,
)

# A revocation reaches the other masters within this interval.
MASTER_POLL_INTERVAL_S: Final = 2.0
HOST_POLL_INTERVAL_S: Final = 60.0
# A host learns of a recovery within this interval.
NO_MAJORITY_POLL_INTERVAL_S: Final = 5.0
CANCELLATION_TIMEOUT_S: Final = 5.0
AGENT_UNIT: Final = "vmpool-agent.service"
MASTER_UNIT: Final = "vmpool-master.service"
# The configuration files that services read only at startup.
UNIT_BY_CONFIG_FILE: Final = {AGENT: AGENT_UNIT, MASTER: MASTER_UNIT}
# Lists the services that must be restarted after a configuration change. It is a file, because this
# process may exit before it has restarted them.
PENDING_RESTARTS: Final = LOCAL / "outdated"

log = structlog.get_logger(__name__)


async def run() -> None:
    """Run the machine service until SIGTERM or SIGINT.

    On a clone of a member, it first waits for `vmpool pool rejoin`. During a system shutdown, it
    pauses high availability if the pool would lose its quorum.

    Raises:
        DeployError: this machine is not in a pool.
    """
    store = PlanStore()
    running = asyncio.create_task(_run(store))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, running.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await running
    if await asyncio.to_thread(is_clone):
        return
    if await is_system_stopping():
        plan = store.read()
        machine = plan.member_by_host_key(Identity.load(ROOT).host.public)
        if machine is not None:
            pause_ha_before_shutdown(plan, machine)


async def _run(store: PlanStore) -> None:
    if await asyncio.to_thread(is_clone):
        log.error("machine.is_copy", why=CLONE_ERROR, advice=CLONE_ADVICE)
    while await asyncio.to_thread(is_clone):  # noqa: ASYNC110 - `vmpool pool rejoin` writes a file
        await asyncio.sleep(MASTER_POLL_INTERVAL_S)
    identity = Identity.load(ROOT)
    store.adopt_root_password()
    plan = store.read()
    if not has_systemd():  # With systemd, the master's unit does this.
        await asyncio.to_thread(is_this_machine_revoked)
    async with restarting_task_group() as group:
        services: ServiceManager = SystemdServices() if has_systemd() else ChildServices(group)
        member, jobs = Member(store, identity, services), PeriodicJobs()
        with contextlib.suppress(OSError):  # `synchronize` retries, and logs the error.
            member.keys.files.recover()
        internal_errors = InternalErrorHandler()
        master_tasks: asyncio.Task[None] | None = None
        group.create_task(jobs.runner(jobs.write_states, ROOT / LOCAL)(), name="job state file")
        for name, function in _member_tasks(store, member, plan, jobs).items():
            group.create_task(internal_errors.run_with_restarts(name, function), name=name)
        while True:
            if await asyncio.to_thread(read_request) is not None:
                await _cancel(master_tasks)
                master_tasks, plan = None, await member.recover(plan)
            if plan.has_secrets and master_tasks is None:
                # A task that fails, for example without free file descriptors, stops neither the
                # others nor this process.
                functions = _master_tasks(store, member, plan, services, jobs)
                master_tasks = group.create_task(internal_errors.supervise(functions))
            interval_s = HOST_POLL_INTERVAL_S
            try:
                plan = await asyncio.to_thread(member.synchronize)
                await services.start()
            except Revoked as error:
                log.warning("machine.revoked", why=str(error))
                await _cancel(master_tasks)
                await member.leave()
            except (DeployError, OSError) as error:
                log.warning("machine.sync_failed", why=str(error))
                interval_s = MASTER_POLL_INTERVAL_S if plan.has_secrets else HOST_POLL_INTERVAL_S
            else:
                interval_s = member.poll_interval_s(plan)
                installing = partial(member.install_pending_update, plan)
                group.create_task(internal_errors.run_with_restarts("installation", installing))
            await asyncio.sleep(interval_s)
            while not await asyncio.to_thread(member.needs_sync, plan):  # noqa: ASYNC110 - files must be polled
                await asyncio.sleep(interval_s)


async def _cancel(master_tasks: asyncio.Task[None] | None) -> None:
    if master_tasks is not None:
        master_tasks.cancel()
        # A cancelled repair of the log store starts the nats-server again.
        await asyncio.wait({master_tasks}, timeout=CANCELLATION_TIMEOUT_S)


def _member_tasks(
    store: PlanStore, member: Member, plan: Plan, jobs: PeriodicJobs
) -> dict[str, Callable[[], Awaitable[None]]]:
    """Return the long-running tasks of every machine, by name."""
    return {
        "ballast": jobs.runner(Ballast(ROOT / LOCAL).maintain),
        "clients": partial(_redirect_clients, store, member.machine(plan).uuid),
        "package report": jobs.runner(member.patches.poll),
    }


def _master_tasks(
    store: PlanStore, member: Member, plan: Plan, services: ServiceManager, jobs: PeriodicJobs
) -> dict[str, Callable[[], Awaitable[None]]]:
    """Return the long-running tasks of a master's machine, by name."""
    local_api = member.local_api_target(plan)
    dispatcher = JobDispatcher(
        local_api,
        worker_command(ROOT / ETC),
        secrets=ROOT / ETC / "backup.env",
        is_tiebreaker=not member.machine(plan).is_host,
    )
    local_master = replace(local_api, is_fixed=True)
    leader = PoolClient(local_master, response_timeout_s=RESPONSE_TIMEOUT_S)
    storage_client = PoolClient(local_master, response_timeout_s=RESPONSE_TIMEOUT_S)
    backup_client = PoolClient(local_master, response_timeout_s=RESPONSE_TIMEOUT_S)
    machine, disks = member.machine(plan), SystemDisks(state_directories(ROOT / MASTER_DATA))
    alerts = MachineAlerts(lambda: api_target(store.read()), machine.name)
    disk_alert = jobs.runner(MasterDiskAlert(disks, alerts, machine.name).update)
    revocations = RevocationExchange(store, lambda: bool(member.silent_masters), member.leave)
    tasks: dict[str, Callable[[], Awaitable[None]]] = {
        **({} if machine.is_host else {"system disk alert": disk_alert}),
        "membership server": partial(_serve_membership, store, member),
        "check for revocation": jobs.runner(revocations.query),
        "notices to replaced masters": jobs.runner(revocations.notify),
        "event log replication": jobs.runner(member.replicate_log),
        "check for new versions": jobs.runner(check_for_new_versions, local_api),
        "check for package updates": jobs.runner(check_packages_daily, local_api),
        "machines and consumers": jobs.runner(report_machines_periodically, leader, store),
        "relocated storage": jobs.runner(follow_storage_periodically, storage_client, store),
        "pool backups": jobs.runner(PoolBackupTimer(backup_client, ROOT / ETC).poll),
        "job dispatcher": partial(dispatcher.run, jobs),
        "log store monitor": partial(monitor_local_store, store, machine, services),
    }
    if machine.is_host:
        tasks["backup assistants"] = partial(Assistants(dispatcher).run, jobs)
    # A tiebreaker in a container cannot power itself off, and must not confirm that it will.
    if not machine.is_host and has_systemd():
        client = PoolClient(local_api, response_timeout_s=RESPONSE_TIMEOUT_S)
        shutdown = TiebreakerShutdown(partial(call_in_thread, client), machine.uuid)
        tasks["shutdown with the pool"] = jobs.runner(shutdown.poll)
    return tasks


async def _serve_membership(store: PlanStore, member: Member) -> None:
    async with _serving(make_app(store, ROOT / MASTER_DATA / PACKAGES, member.leave), PORT):
        await asyncio.Event().wait()


async def _redirect_clients(store: PlanStore, uuid: str) -> None:
    """Redirect API clients to the leader until this machine has a master.

    Once a master is installed, the port is released without any coordination. The master retries
    until it can bind the port.
    """
    while not (ROOT / MASTER).exists():
        try:
            async with _serving(make_redirect_app(store, uuid), API_PORT, make_forwarder(store)):
                while not (ROOT / MASTER).exists():  # noqa: ASYNC110 - files must be polled
                    await asyncio.sleep(MASTER_POLL_INTERVAL_S)
        except OSError as error:
            log.warning("machine.api_redirect_failed", port=API_PORT, why=str(error))
            await asyncio.sleep(HOST_POLL_INTERVAL_S)


@contextlib.asynccontextmanager
async def _serving(
    app: Starlette, port: int, forwarder: Forwarder | None = None
) -> AsyncIterator[None]:
    """Serve `app` over TLS during the block, reloading the certificate when it is renewed."""
    ((certificate, key),) = KEY_FILES[Service.MACHINE]
    files = CertificateFiles(certificate=ROOT / certificate, key=ROOT / key)
    tls = server_context(files)
    settings = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    listener = TcpListener(host="0.0.0.0", port=port, tls=tls, forwarder=forwarder)  # noqa: S104 - other machines must be able to connect
    async with serve_http(app, [listener], HttpLimits()):
        following = asyncio.create_task(settings.reload_on_change(tls), name="renewed certificates")
        try:
            yield
        finally:
            following.cancel()


class Member:
    """Keeps this machine's plan, keys and configuration files in sync with the pool."""

    def __init__(self, store: PlanStore, identity: Identity, services: ServiceManager) -> None:
        self._store = store
        self._identity = identity
        self._services = services
        self._address = AddressTracker()
        self._connections = ConnectionCache()
        self.keys = KeyRenewal(store, ROOT)
        self.patches = PatchResponder(store, identity, ROOT)
        self._needs_nats_reload = True  # An earlier process may have exited before the reload.
        self._written: tuple[Plan, ServiceKeys] | None = None
        self._next_write_at = 0.0
        self._seen_at_ns: int | None = None
        self._logged: dict[str, tuple[str, str]] = {}
        self._handled_requests: tuple[int, ...] = ()
        self._installation_lock = asyncio.Lock()
        self._failed: Installation | None = None
        # The masters for which `replicate` has finished.
        self._replicated: list[Machine] = []
        # The UUIDs of the masters that did not respond to the last poll.
        self.silent_masters: set[str] = set()

    def machine(self, plan: Plan) -> Machine:
        """Return this machine's entry in the plan.

        Raises:
            DeployError: this machine's keys are revoked.
        """
        machine = plan.member_by_host_key(self._identity.host.public)
        if machine is None:
            raise DeployError("this machine's keys are revoked: it is no longer in the pool")
        return machine

    def poll_interval_s(self, plan: Plan) -> float:
        """Return the delay after a successful `synchronize`."""
        masters = plan.master_machines
        # This includes a host that has learned of its promotion, and must still fetch the secrets.
        is_master = plan.member_by_host_key(self._identity.host.public) in masters
        if is_master or plan.installation.is_active(time.time()):
            return MASTER_POLL_INTERVAL_S
        has_majority = 2 * sum(x.uuid in self.silent_masters for x in masters) < len(masters)
        return HOST_POLL_INTERVAL_S if has_majority else NO_MAJORITY_POLL_INTERVAL_S

    async def recover(self, plan: Plan) -> Plan:
        """Execute the request of `vmpool pool recover`, and return the resulting plan."""
        me, services = self.machine(plan), self._services
        await Recovery(self._store, me, services=services, synchronize=self.synchronize).run()
        return await asyncio.to_thread(self._store.read)

    def needs_sync(self, plan: Plan) -> bool:
        """Return whether `synchronize` may have work to do.

        The result is False only on a pool's sole master while nothing has changed locally, because
        no other machine can change its plan. Even there it is True every HOST_POLL_INTERVAL_S, and
        while work is pending.

        Raises:
            DeployError: this machine's keys are revoked.
        """
        is_alone = plan.master_machines == [self.machine(plan)]
        is_done = (
            self._seen_at_ns == self._store.changed_at_ns()
            and time.monotonic() < self._next_write_at
        )
        has_address = not self._address.is_lost(self.machine(plan).address)
        return not (
            is_alone
            and is_done
            and has_address
            and not self._needs_nats_reload
            and not _new_hosts(plan)
        )

    def synchronize(self) -> Plan:
        """Fetch the plan, renew certificates, update the configuration, and return the plan.

        Services whose configuration has changed are reloaded or restarted. A master also records
        its own address, and creates the hosts of new machines. Other errors than `Revoked` from a
        polled master are only logged.

        Raises:
            DeployError: this machine is revoked.
            OSError: a file cannot be written.
        """
        self._seen_at_ns, seen_at_ns = None, self._store.changed_at_ns()
        plan = self._store.read()
        machine = self.machine(plan)
        assert_not_revoked(self._store)
        address = self._address.current(machine.address, machine.earlier_addresses)
        if plan.has_secrets:
            plan = self._store.change(
                lambda plan: with_member_address(plan, machine.uuid, address, is_certain=True)
            )
        me = structs.replace(self.machine(plan), address=address)
        plan, keys = self._renew(plan, me)
        machine = self.machine(plan)
        # Without a change, the files are checked only occasionally, for manual edits. That check
        # takes longer than everything else here.
        is_known = self._written == (plan, keys) and time.monotonic() < self._next_write_at
        if not is_known or self._needs_nats_reload:
            self._needs_nats_reload |= self._written is not None and self._written[1] != keys
            if _admits_replacement(plan, machine):
                asyncio.run(remove_replaced_voters(plan, machine))
            self._apply_plan(plan, machine)
            self._written = plan, keys
            self._next_write_at = time.monotonic() + HOST_POLL_INTERVAL_S
        if plan.has_secrets:
            self._add_hosts(plan)
        self._seen_at_ns = seen_at_ns
        return plan

    def _renew(self, plan: Plan, me: Machine) -> tuple[Plan, ServiceKeys]:
        """Query the masters, renew certificates that are due, and return the plan and the keys.

        A master also renews the CA certificate if that is due.
        """
        self.keys.load_keys()
        plan = self._poll_masters(plan, me)
        now = self.keys.timing.now()
        if plan.has_secrets and plan.authority.is_renewal_due(now):
            plan = self._store.change(partial(with_renewed_authority, now=now))
            log.info("machine.ca_renewed", expires_at=plan.authority.expires_at.isoformat())
        if plan.has_secrets:
            plan = self.keys.renew_locally(plan, self.machine(plan))
        elif self.keys.is_due(plan, self.machine(plan)):
            plan = self._poll_masters(plan, me)  # The host has just learned its new address.
        return plan, self.keys.installed

    async def leave(self) -> None:
        """Permanently stop the nats-server, the agent and the master of a revoked machine.

        The nats-server stops first. The other servers close their routes to it once they know the
        keys of all masters. The pool's masters and agents would stay connected to it nevertheless.
        """
        for unit in (NATS_UNIT, ARBITER_UNIT, AGENT_UNIT, MASTER_UNIT):
            if await asyncio.to_thread(unit_file(unit).exists):
                await asyncio.to_thread(self._services.remove, unit)
        await self._services.start()

    def _has_left(self) -> bool:
        """Return whether `leave` has run. A master from an older image has forgotten the reason."""
        return not any(unit_file(unit).exists() for unit in (AGENT_UNIT, MASTER_UNIT))

    # The interval determines how soon a new master gets a replica of the event log.
    @periodic("event log replication", every_s=10.0, expected=(OSError,))
    async def replicate_log(self) -> None:
        """On the first of three masters, replicate the event log to any new masters.

        Once all replicas are current, the arbiter is removed from the plan. The first of two
        masters only removes the voters of replaced masters, which would raise the quorum.
        """
        plan = await asyncio.to_thread(self._store.read)
        masters = plan.master_machines
        is_first = masters[:1] == [plan.member_by_host_key(self._identity.host.public)]
        has_all_masters = len(masters) >= MASTERS
        is_due = masters != self._replicated and (has_all_masters or replaced_masters(plan))
        if not (is_first and is_due and await replicate(plan, masters[0])):
            return
        self._replicated = masters
        if has_all_masters:
            await asyncio.to_thread(self._store.change, without_arbiter)
            log.info("machine.log_replicated", masters=[each.name for each in masters])

    async def install_pending_update(self, plan: Plan) -> None:
        """Install the version that the plan requests of this machine, and record any failure.

        This process attempts each request only once. A failure is reported in later polls of the
        masters, and a master also stores it in its plan. A request that is no longer active counts
        as failed. While an installation is running, the request is left to a later call. The steps
        of a patch run have their own responses.
        """
        await self.patches.respond(plan, self.machine(plan))
        request = pending_installation(plan, self.machine(plan))
        if request is None or request.number in self._handled_requests:
            return
        if self._installation_lock.locked() or is_installer_running():
            return
        # A master that was off may still serve the request that this one has replaced.
        self._handled_requests = request.number - 1, request.number
        async with self._installation_lock:
            problem, machine = NOT_INSTALLED, self.machine(plan)
            if request.is_active(time.time()):
                proxy = await asyncio.to_thread(request_proxy, plan, self._identity, machine)
                problem = await install(plan, request, proxy=proxy)
        if problem:
            log.warning("machine.installation_failed", version=request.version, why=problem)
            uuid = self.machine(plan).uuid
            self._failed = structs.replace(request, errors={uuid: problem})
            if plan.has_secrets:
                record = partial(with_installation_failure, failed=self._failed, machine=uuid)
                await asyncio.to_thread(self._store.change, record)

    def local_api_target(self, plan: Plan) -> Target:
        """Return the address and credentials of the API of this machine's own master."""
        return replace(api_target(plan), servers=(f"https://{self.machine(plan).address}",))

    def _poll_masters(self, plan: Plan, machine: Machine) -> Plan:
        """Fetch and merge the plans of the other masters, and install received certificates.

        Returns the resulting plan. Masters are polled in random order, and those that fail are
        logged and skipped. A host also polls all of them, because one may have replaced the others.

        Raises:
            Revoked: a master reports that this machine's keys are revoked.
        """
        others = [each for each in plan.master_machines if each.uuid != machine.uuid]
        silent = set()
        for master in random.sample(others, len(others)):
            if plan.member(master.uuid) is None:
                continue  # An earlier response has revoked it.
            request = MemberRequest(uuid=machine.uuid, address=machine.address, failed=self._failed)
            request = self.keys.extend_request(request, plan, self.machine(plan))
            try:
                response = fetch_plan(
                    self._connections,
                    master.address,
                    plan,
                    machine,
                    self._identity,
                    request=request,
                    may_return=not self._has_left(),
                )
            except Revoked:
                raise
            except (DeployError, OSError) as error:
                self._log_change("machine.master_poll_failed", master.name, str(error))
                silent.add(master.uuid)
                continue
            self._log_change("machine.master_poll_succeeded", master.name, "")
            plan = self._store.merge_from_master(response.plan)
            self.keys.receive(response)
        self.silent_masters = silent
        return plan

    def _apply_plan(self, plan: Plan, machine: Machine) -> None:
        """Rewrite the configuration files from the plan, and reload or restart affected services.

        This also installs the master on a promoted host, and removes an arbiter that the plan no
        longer has.
        """
        files = authority_files(plan)
        if plan.has_secrets and not (ROOT / MASTER).exists():
            log.info("machine.becomes_master")
            install_master(plan, machine)
        if plan.has_secrets:
            files |= plan_dependent_files(plan, machine)
        outdated = (
            (ROOT / PENDING_RESTARTS).read_text().split()
            if (ROOT / PENDING_RESTARTS).exists()
            else []
        )
        for path, unit in UNIT_BY_CONFIG_FILE.items():
            if (ROOT / path).exists():
                current = read_text_file(ROOT / path)
                new = with_plan(path, current, plan, machine)
                files[path] = new.encode()
                outdated += [unit] * needs_restart(current, new)
        current = (ROOT / NATS).read_text() if (ROOT / NATS).exists() else ""
        if NATS in files and needs_nats_restart(
            current, files[NATS].decode(), plan.abandoned_addresses
        ):
            outdated = [name for name in NATS_SERVERS if unit_file(name).exists()] + outdated
        if outdated:
            write_private(ROOT / PENDING_RESTARTS, " ".join(outdated).encode())
        with foreign_ca_additions(ROOT / AGENT_DATA) as foreign:
            changed = replace_files(
                {path: content + foreign.get(path, b"") for path, content in files.items()}
            )
        if changed:
            log.info("machine.updated", files=[str(path) for path in changed])
        if plan.arbiter != machine.name and (ROOT / ARBITER).exists():
            self._services.remove(ARBITER_UNIT)
            (ROOT / ARBITER).unlink()
        is_nats_new = bool({NATS, CA_FILE} & {*changed})
        if is_nats_new or self._needs_nats_reload:
            self._services.reload_nats()
        # nats-server 2.15.1 activates the imports of a new account only at the second reload.
        self._needs_nats_reload = is_nats_new
        for unit in dict.fromkeys(outdated):
            # Restart immediately, as all other machines do. Hosts share more than disks, for
            # example the TPM state of guests.
            self._services.restart(unit)
        (ROOT / PENDING_RESTARTS).unlink(missing_ok=True)

    def _log_change(self, event: str, master: str, why: str) -> None:
        """Log a master's status only when it changes, because it is polled every few seconds."""
        if self._logged.get(master) != (event, why):
            self._logged[master] = (event, why)
            log.info(event, master=master, why=why)

    def _add_hosts(self, plan: Plan) -> None:
        """Call `host.create` for each new machine, and mark the machine as added in the plan.

        A host that is removed later is therefore not created again. An API error is only logged.
        """
        new = _new_hosts(plan)
        if not new:
            return
        try:
            with open_client(api_target(plan)) as client:
                for each in new:
                    client.call("host.create", each.uuid, each.name, "", each.name, each.address)
                    self._store.change(partial(with_host_added, uuid=each.uuid))
        except ClientError as error:
            self._log_change("machine.pool_not_ready", "", str(error))


def _admits_replacement(plan: Plan, machine: Machine) -> bool:
    """Return whether the next nats.conf of the first of two masters admits a new second one."""
    if not (plan.has_secrets and plan.arbiter == machine.name and replaced_masters(plan)):
        return False
    return plan.master_machines[-1].master_key not in (ROOT / NATS).read_text()


def _new_hosts(plan: Plan) -> list[Machine]:
    """Return the members whose hosts have not been created in the pool yet."""
    return [each for each in plan.members if each.is_host and not each.is_added]
