"""`vmpool up`: runs a complete pool on one machine, in the foreground.

This module starts and supervises the processes of the pool's machines, reports when the pool is
ready, and stops everything on SIGTERM or Ctrl-C.

No process outlives this one. A later run with the same data directory restarts the same pool. Each
machine has the files of an installed pool, with DATA/NAME as its root directory.
"""

import asyncio
import contextlib
import http.client
import json
import os
import secrets
import select
import shlex
import signal
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import XenAPI
from rich.console import Console

from host_agent.shell.lease.watchdog_takeover import find_watchdogs
from pool_master.config import is_loopback, load_config
from pool_master.shell.process.nats_server import NatsServerError
from shared.process.descriptors import pidfd_open
from shared.process.files import write_atomically
from shared.process.periodic_jobs import PeriodicJobs
from shared.process.supervision import Child, ChildFailed
from shared.protocol.machine_login import MachineLogin
from shared.tls.certificates import ensure_certificate
from shared.untrusted.package_signature import EXTRA_KEYS_DIRECTORY
from shared.xenapi.jobs import BackupTargetJob, ForecastJob, ValidationJob
from vmpool.cli.up.consumers import ConsumerAccounts
from vmpool.cli.up.options import (
    UpError,
    UpOptions,
    lock_data_directory,
    persistent_port,
    read_password,
    resolve_listen_addresses,
    validate_options,
)
from vmpool.client.errors import NO_LEADER_CODES
from vmpool.client.log_location import locate_log
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import data_directory, options_from_directory, resolve_target
from vmpool.machine.config.machine_files import (
    AGENT_DATA,
    MACHINE_SECRET,
    MASTER,
    MASTER_DATA,
    PKI,
    MachineLayout,
)
from vmpool.machine.config.machines import load_or_create_plan
from vmpool.machine.config.one_machine import (
    AGENT_SERVICE,
    MASTER_SERVICE,
    NATS_SERVER,
    PoolOnOneMachine,
)
from vmpool.machine.config.plan import DeployError, Machine
from vmpool.machine.jobs.assistants import Assistants
from vmpool.machine.jobs.dispatcher import JobDispatcher, worker_command
from vmpool.machine.jobs.pool_backups import PoolBackupTimer

READY_TIMEOUT_S: Final = 180.0
# The exit codes after which a master is not restarted: its configuration is invalid, or it does not
# trust nats-server.
FATAL_EXIT_CODES: Final = (2, 5)
RETRY_DELAY_S: Final = 0.2
KILL_TIMEOUT_S: Final = 5.0
# The tasks that set up a new host's storage.
STORAGE_TASKS: Final = ("SR.create", "PBD.plug")
# The machine with the master and the event log. It runs no guests, as if it had joined with
# --no-guests. If there are several such machines, their names end with a number.
MASTER_MACHINE: Final = "master"
# Each master that becomes the leader writes its URL to this file in the data directory.
LEADER_FILE: Final = "leader.json"
# The self-signed certificate and the key that all masters use, unless they listen on loopback.
API_TLS: Final = MASTER_DATA / "tls"

console = Console(stderr=True, highlight=False)


def run(options: UpOptions) -> int:
    """Run the pool until SIGTERM or Ctrl-C. Return the exit code: 0, or 1 after an error.

    The options are validated first. Invalid options and failures to start are printed, not raised.
    """
    try:
        validate_options(options)
        return asyncio.run(_up(options))
    except (UpError, DeployError, NatsServerError) as error:
        # Without wrapping, because the message may contain a command to copy.
        console.print(f"vmpool up: {error}", markup=False, soft_wrap=True)
    except ChildFailed as error:
        console.print(f"vmpool up: the master cannot start: {error}", markup=False)
    return 1


async def _up(options: UpOptions) -> int:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    data = options.data.absolute()
    data.mkdir(parents=True, exist_ok=True, mode=0o700)
    data.chmod(0o700)  # It may have existed before, and contains the event log.
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(lock_data_directory(data))
        # Refuse an unsupported plan before anything in the directory is changed.
        masters = _master_names(options, data)
        password_file = options.password_file or _generated_password_file(data)
        options = replace(options, data=data)
        is_lab = options.hypervisor == "lab"
        lab = await stack.enter_async_context(_lab(options, data)) if is_lab else None
        (data / LEADER_FILE).unlink(missing_ok=True)
        pool = _write_pool_files(options, masters, password_file, lab)
        hosts = [machine for machine in pool.plan.members if machine.name in _host_names(options)]
        children = _create_children(pool, hosts, lab)
        tasks = [asyncio.create_task(child.run()) for child in children.values()]
        stack.callback(_kill_watchdogs_and_guests, data, hosts)
        stack.push_async_callback(_stop, tasks)
        if options.ready_file is not None:
            # Only after taking the lock, because the file may belong to another running instance.
            options.ready_file.unlink(missing_ok=True)
            stack.callback(options.ready_file.unlink, missing_ok=True)
        root = MachineLogin((data / masters[0] / MACHINE_SECRET).read_text(), is_service=False)
        login = (options.user, read_password(password_file, options.user), "1.0", root.originator)
        master_tasks = [task for name, task in zip(children, tasks, strict=True) if name in masters]
        waiting = _wait_until_ready(stop, data / LEADER_FILE, login, hosts, masters=len(masters))
        try:
            leader = await _unless_master_fails(master_tasks, waiting)
        except TimeoutError:
            messages = "".join(f"{name}: {children[name].last_message}\n" for name in masters)
            raise UpError(
                f"the pool did not respond within {READY_TIMEOUT_S:.0f} s. The last messages were:\n"
                f"{messages}The service logs are in {data / 'logs'}"
            ) from None
        if leader:
            urls = {name: _url_of(data / name, leader) for name in masters}
            _announce(options, urls, password_file, Path(pool.plan.shared_directory) / "iso")
            jobs = (x for name, url in urls.items() for x in _job_runners(data, name, url))
            tasks += map(asyncio.create_task, jobs)
            consumers = PeriodicJobs().runner(ConsumerAccounts(pool, children.values()).update)
            tasks.append(asyncio.create_task(consumers()))
            await _unless_master_fails(master_tasks, stop.wait())
        console.print("stopping…")
    return 0


def _master_names(options: UpOptions, data: Path) -> list[str]:
    """Return the names of the masters' machines.

    Raises:
        UpError: The pool exists, and --masters differs from its number of masters.
        DeployError: The stored plan is unusable, or the pool's name is invalid.
    """
    count = load_or_create_plan(data, options.pool, options.masters or 1).masters
    if options.masters not in {None, count}:
        raise UpError(
            f"the pool in {data} was created with --masters {count}, which cannot be changed: "
            "choose another directory with --data DIR, or delete this one"
        )
    return [f"{MASTER_MACHINE}{n}" for n in range(1, count + 1)] if count > 1 else [MASTER_MACHINE]


def _url_of(root: Path, leader: str) -> str:
    """Return the URL of the master in `root`, which differs from the leader's only in its port."""
    return f"{leader.rpartition(':')[0]}:{load_config(root / MASTER).listen_address[1]}"


def _job_runners(data: Path, master: str, url: str) -> list[Coroutine[Any, Any, None]]:
    """Return a master's dispatcher for backups, forecasts and validations, and its backup timer.

    As in the machine service, a master that is not the leader only assists in backup runs.
    """
    machine = MachineLogin((data / master / MACHINE_SECRET).read_text())
    target = replace(resolve_target(options_from_directory(data)), servers=(url,), machine=machine)
    dispatcher = JobDispatcher(
        target, worker_command(data), kinds=(BackupTargetJob, ForecastJob, ValidationJob)
    )
    timer = PoolBackupTimer(
        PoolClient(replace(target, is_fixed=True)), locate_log(str(data), None).config_file.parent
    )
    return [
        dispatcher.run(PeriodicJobs()),
        Assistants(dispatcher).run(PeriodicJobs()),
        PeriodicJobs().runner(timer.poll)(),
    ]


def _host_names(options: UpOptions) -> list[str]:
    return [f"host{number}" for number in range(1, options.hosts + 1)]


def _list_machines(masters: list[str], hosts: list[str], lab: Any) -> list[Machine]:
    """Return the machines of the masters, then the hosts.

    Each machine has its own address, which its certificates contain: in the network of `lab`, or
    on loopback if that is None.
    """
    if lab:
        from deploy.lab.network import add_machine_addresses

        addresses = add_machine_addresses(lab.network, len(masters))
    else:
        addresses = [f"127.0.0.{number}" for number in range(1, len(masters) + 1)]
    machines = [
        Machine(name=name, address=address, is_host=False)
        for name, address in zip(masters, addresses, strict=True)
    ]
    for number, name in enumerate(hosts, start=1):
        if lab:
            lab_host = lab.hosts[number - 1]
            machines.append(Machine(name=name, address=lab_host.address, uuid=lab_host.uuid))
        else:
            machines.append(Machine(name=name, address=f"127.0.1.{number}"))
    return machines


def _write_pool_files(
    options: UpOptions, masters: list[str], password_file: Path, lab: Any
) -> PoolOnOneMachine:
    """Write the configuration and keys of the pool's machines into the data directory.

    The ports for NATS and the API are also selected, and automatically chosen ports are remembered.

    Raises:
        UpError: The listen address is in use or not local.
    """
    data, machines = options.data, _list_machines(masters, _host_names(options), lab)
    listen = resolve_listen_addresses(options.listen, data, len(masters))
    ports = [int(each.rpartition(":")[2]) for each in listen]
    for file in ("nats-port", "cluster-port"):
        ports.append(persistent_port(machines[0].address, data / file, taken=ports))
    tls = _api_tls_settings(options, data / masters[0] / API_TLS)

    def layout_of(machine: Machine) -> MachineLayout:
        root = data / machine.name
        layout = MachineLayout(
            root=str(root), listen=machine.address, nats_port=ports[-2], cluster_port=ports[-1]
        )
        if machine.is_host:
            return replace(layout, agent=_host_settings(options.hypervisor, data, machine, lab))
        index = masters.index(machine.name)
        master = {
            "listen": listen[index],
            "address": "",
            **tls,
            "package_keys": str(root / EXTRA_KEYS_DIRECTORY.relative_to("/")),
            "unix_socket": str(data / f"xapi{index + 1 if index else ''}"),
            "user": options.user,
            "password_file": str(password_file.absolute()),
            "ready_file": str(data / LEADER_FILE),
            "image_catalog_file": str(data / "images.toml"),
        }
        return replace(layout, master=master)

    shared = lab.shared if lab else data
    return PoolOnOneMachine.write(
        data, machines, layout_of, pool=options.pool, masters=len(masters), shared=shared
    )


def _api_tls_settings(options: UpOptions, directory: Path) -> dict[str, str]:
    """Return the certificate settings of the masters' API, which needs none on loopback.

    The masters share one address, and therefore one self-signed certificate in `directory`.
    """
    host = options.listen.rpartition(":")[0].strip("[]")
    if is_loopback(host):
        return {"tls_certificate": "", "tls_key": ""}
    files = ensure_certificate(directory, [host])
    return {"tls_certificate": str(files.certificate), "tls_key": str(files.key)}


def _host_settings(kind: str, data: Path, machine: Machine, lab: Any) -> dict[str, object]:
    """Return the agent settings that let several hosts share this machine.

    They select the hypervisor, replace the fixed ports by free ones, set `guest_period_s` to 5 s,
    and disable the kernel watchdog and TLS for clients. `kind` is the value of --hypervisor.
    `lab` is used only if that is neither "simulated" nor "embed".
    """
    settings: dict[str, object] = {
        **dict.fromkeys(("peer_port", "transfer_port", "nbd_port"), 0),
        # Clients transfer disk contents without TLS, as they make their API calls.
        "client_tls": False,
        # Several hosts share this machine, so one host's watchdog must not reset it.
        "watchdog_device": "",
        "guest_period_s": 5.0,
    }
    match kind:
        case "simulated":
            settings["hypervisor_uri"] = f"simulated:{data / 'fabric'}?host={machine.name}"
        case "embed":
            settings["hypervisor_uri"] = f"qemu:///embed?root={data / machine.name / 'embed'}"
        case _:
            settings["console_directory"] = str(lab.shared / "consoles")
            settings["libvirtd_start_command"] = shlex.join(lab.libvirtd_argv)
            # A lab host has its own network namespace, and may get a migration network.
            settings["peer_listen"] = MachineLayout().listen
    return settings


def _create_children(pool: PoolOnOneMachine, hosts: list[Machine], lab: Any) -> dict[str, Child]:
    """Return the supervised processes by name, not yet started: NATS, masters and agents.

    With a `lab`, each host's certificates are also installed in it. The agents then run inside
    their lab hosts, and each host's libvirtd is started before its agent.
    """
    logs = pool.directory / "logs"
    children = {}
    for name in (machine.name for machine in pool.plan.master_machines):
        commands, nats = pool.command_lines(name), name.replace(MASTER_MACHINE, "nats")
        children[nats] = Child(nats, commands[NATS_SERVER], log_file=logs / f"{nats}.log")
        children[name] = Child(
            name,
            commands[MASTER_SERVICE],
            log_file=logs / f"{name}.log",
            final_codes=FATAL_EXIT_CODES,
        )
    for number, host in enumerate(hosts):
        argv = pool.command_lines(host.name)[AGENT_SERVICE]
        before_start = None
        if lab:
            lab_host = lab.hosts[number]
            lab.install_certificates(lab_host, pool.directory / host.name / PKI)
            argv = lab.argv_in(lab_host, argv)
            before_start = partial(_start_libvirtd, lab, lab_host)
        children[host.name] = Child(
            f"agent {host.name}",
            argv,
            log_file=logs / f"{host.name}.log",
            before_start=before_start,
        )
    return children


async def _unless_master_fails[T](
    masters: list[asyncio.Task[None]], coroutine: Coroutine[Any, Any, T]
) -> T:
    """Await `coroutine` and return its result, or cancel it if a master fails first.

    Raises:
        ChildFailed: A master has exited and will not be restarted.
    """
    task = asyncio.create_task(coroutine)
    try:
        await asyncio.wait({*masters, task}, return_when=asyncio.FIRST_COMPLETED)
        for master in masters:
            if master.done():
                master.result()
        return await task
    finally:
        task.cancel()


async def _stop(tasks: list[asyncio.Task[None]]) -> None:
    # Stop the agents and the masters together, so that no host is fenced during the shutdown.
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _kill_watchdogs_and_guests(data: Path, hosts: list[Machine]) -> None:
    """Kill the hosts' watchdogs and embedded QEMU guests, which would outlive their agents."""
    for host in hosts:
        directory = data / host.name
        for watchdog in find_watchdogs(directory / AGENT_DATA):
            # The watchdog leads its own process group, so kill its children with it.
            with contextlib.suppress(OSError):
                _kill(watchdog.pid, directory, os.killpg)
        for pid_file in (directory / "embed/run/qemu").glob("*.pid"):
            with contextlib.suppress(OSError, ValueError):
                _kill(int(pid_file.read_text()), directory, os.kill)


def _kill(pid: int, directory: Path, kill: Callable[[int, int], None]) -> None:
    """Send SIGKILL to a process, and wait up to KILL_TIMEOUT_S for it to exit.

    `kill` is `os.kill` or `os.killpg`. To guard against PID reuse, the process is killed only if
    its command line contains the host's `directory`.

    Raises:
        OSError: The process does not exist, or cannot be killed.
    """
    process = pidfd_open(pid)
    try:
        if os.fsencode(directory) in Path(f"/proc/{pid}/cmdline").read_bytes():
            kill(pid, signal.SIGKILL)
            ended = select.poll()
            ended.register(process, select.POLLIN)
            ended.poll(KILL_TIMEOUT_S * 1_000)
    finally:
        os.close(process)


@contextlib.asynccontextmanager
async def _lab(options: UpOptions, data: Path) -> AsyncIterator[Any]:
    """Start a lab of libvirt hosts, yield it, and stop it after the block.

    Raises:
        UpError: This machine cannot run a lab, or the lab fails to start.
    """
    from deploy.lab.hosts import Lab, LabConfig
    from deploy.lab.preflight import LabFailed, LabUnavailable, lab_unavailable_reason

    reason = lab_unavailable_reason()
    if reason:
        raise UpError(f"cannot run a lab on this machine: {reason}")
    try:
        config = LabConfig(data=data / "lab", hosts=options.hosts, name=options.pool)
        lab = await asyncio.to_thread(Lab.up, config)
    except (LabUnavailable, LabFailed) as error:
        raise UpError(f"the lab cannot start: {error}") from error
    try:
        yield lab
    finally:
        await asyncio.to_thread(lab.down)


async def _start_libvirtd(lab: Any, host: Any) -> None:
    """Start a lab host's libvirtd, printing each failure and retrying until it succeeds."""
    from deploy.lab.preflight import LabFailed

    while True:
        try:
            await asyncio.to_thread(lab.start_host, host)
        except LabFailed as error:
            console.print(f"{host.name} cannot start: {error}")
            await asyncio.sleep(RETRY_DELAY_S)
        else:
            return


def _generated_password_file(data: Path) -> Path:
    _ensure_secret(data / "password")
    return data / "password"


def _ensure_secret(path: Path) -> str:
    """Return the secret in a file. A missing file is created, mode 0600, with a random one."""
    if not path.exists():
        write_atomically(path, f"{secrets.token_urlsafe(16)}\n".encode(), mode=0o600)
    return path.read_text().strip()


async def _wait_until_ready(
    stop: asyncio.Event,
    leader_file: Path,
    login: tuple[str, ...],
    hosts: list[Machine],
    *,
    masters: int,
) -> str:
    """Wait for a leader, add the hosts, and wait until all hosts and masters are ready.

    `login` has the parameters of `session.login_with_password`.

    Returns:
        The leader's URL, or "" if `stop` was set first.

    Raises:
        TimeoutError: The pool was not ready within READY_TIMEOUT_S.
    """

    def leader() -> str:
        return str(json.loads(leader_file.read_text())["server"])

    steps = (
        lambda: _add_hosts(leader(), login, hosts),
        lambda: _hosts_are_ready(leader(), login, hosts),
        lambda: masters == 1 or _masters_are_ready(leader(), login, masters),
    )
    async with asyncio.timeout(READY_TIMEOUT_S):
        for step in steps:
            while not await asyncio.to_thread(_try_step, step):
                if stop.is_set():
                    return ""
                await asyncio.sleep(0.1)
    return leader()


def _try_step(step: Callable[[], bool]) -> bool:
    """Return the result of `step`, or False if the pool is temporarily unavailable.

    That covers a missing leader, an invalid session and connection errors, which can occur when a
    busy disk delays the event log or the master restarts. Other API failures propagate.
    """
    try:
        return step()
    except XenAPI.Failure as failure:
        if failure.details[0] not in {*NO_LEADER_CODES, "SESSION_INVALID"}:
            raise
    except OSError, http.client.HTTPException:
        pass  # There has been no leader yet, or the master is restarting.
    return False


@contextlib.contextmanager
def _session(address: str, login: tuple[str, ...]) -> Any:
    session = XenAPI.Session(address, ignore_ssl=True)
    session.xenapi.login_with_password(*login)
    try:
        yield session
    finally:
        session.xenapi.session.logout()


def _add_hosts(address: str, login: tuple[str, ...], hosts: list[Machine]) -> bool:
    """Add the hosts to the pool, and return True. Existing hosts remain unchanged."""
    with _session(address, login) as session:
        for host in hosts:
            session.xenapi.host.create(host.uuid, host.name, "", host.name, host.address)
    return True


def _hosts_are_ready(address: str, login: tuple[str, ...], hosts: list[Machine]) -> bool:
    """Return whether all hosts are live, and no storage setup task is pending."""
    with _session(address, login) as session:
        records = session.xenapi.host.get_all_records()
        metrics = session.xenapi.host_metrics.get_all_records()
        live = {r["uuid"] for r in records.values() if metrics[r["metrics"]]["live"]}
        # Read the tasks after the hosts, because they are created when a host becomes live.
        tasks = session.xenapi.task.get_all_records().values()
    is_busy = any(x["status"] == "pending" and x["name_label"] in STORAGE_TASKS for x in tasks)
    return all(host.uuid in live for host in hosts) and not is_busy


def _masters_are_ready(address: str, login: tuple[str, ...], count: int) -> bool:
    """Return whether `count` masters run, so that another one can take over from the leader."""
    with _session(address, login) as session:
        masters = session.xenapi.pool.get_masters().values()
    return sum(each["state"] in {"leader", "standby"} for each in masters) >= count


def _announce(options: UpOptions, urls: dict[str, str], password_file: Path, isos: Path) -> None:
    """Write vmpool.json and the ready file, and print how to connect to the pool.

    `urls` has the URL of each master, by name. The output includes the password, unless the user
    gave --password-file.
    """
    data, (first, address) = options.data, next(iter(urls.items()))
    known = {
        "server": ",".join(urls.values()),
        "user": options.user,
        "password_file": str(password_file.absolute()),
        "machine_secret_file": str(data / first / MACHINE_SECRET),
        "master_config": str(data / first / MASTER),
    }
    if address.startswith("https:"):
        known["ca_file"] = str(data / first / API_TLS / "certificate.pem")
    for path in (data / "vmpool.json", options.ready_file):
        if path is not None:
            write_atomically(path, f"{json.dumps(known, indent=1)}\n".encode())
    machines = f"{options.hosts} hosts" + (f", {len(urls)} masters" if len(urls) > 1 else "")
    console.print(f"pool     {machines}, hypervisor {options.hypervisor}, data in {data}")
    console.print(f"isos     {isos} (copy .iso files here)")
    console.print(f"address  {known['server']}")
    console.print(f"web UI   {address.rstrip('/')}/ui/")
    console.print(f"user     {options.user}")
    if data_directory("").resolve() != data.resolve():
        console.print(
            f"CLI      export VMPOOL_DATA={shlex.quote(str(data))}", markup=False, soft_wrap=True
        )
    if "ca_file" in known:
        console.print(f"trust    {known['ca_file']}")
    if options.password_file is None:
        console.print(f"password {read_password(password_file, options.user)}")
