"""`vmpool doctor`: checks this machine's master, API port, event log and periodic jobs."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec

from host_agent.config import AgentConfig
from pool_master.config import MasterConfig
from pool_master.shell.log.stream import JetStreamLog, LogUnavailable
from shared.messaging.bus import BusUnavailable
from shared.messaging.link import StreamRefused
from shared.messaging.login import nats_credentials
from shared.messaging.nats_bus import NatsBus, connect
from shared.messaging.stores import fetch_store_completeness
from shared.messaging.streams import STREAM_NOT_FOUND
from shared.messaging.topics import Topics
from shared.process.periodic_jobs import JOB_STATES_FILE, JobState
from vmpool.machine.config.machine_files import NATS_STORE, ROOT
from vmpool.machine.doctor.findings import Finding
from vmpool.machine.joining.ports import describe_listener, probe_api_port
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.monitor import RUNBOOK
from vmpool.machine.log_store.server_version import ServerVersion
from vmpool.machine.system.services import LOGS, NATS, has_systemd

MASTER_UNIT: Final = "vmpool-master"
MACHINE_UNIT: Final = "vmpool-machine"
RESPONSE_TIMEOUT_S: Final = 3.0
# A nats-server that starts without 1 GiB of space for the published events serves no streams.
LOG_FREE_BYTES_MIN: Final = 2 << 30
# The delay after which a periodic job, or the file with the jobs' states, is overdue.
OVERDUE_S: Final = 300.0


def check_log_space(*directories: str) -> Iterator[Finding]:
    """Report the free space on each file system that contains one of the log's directories.

    Less than LOG_FREE_BYTES_MIN is a fault. Missing directories are skipped.
    """
    disks = {os.stat(path).st_dev: path for path in directories if os.path.isdir(path)}
    for directory in disks.values():
        usage = os.statvfs(directory)
        free = usage.f_bavail * usage.f_frsize
        text = f"event log: {free / (1 << 30):.1f} GiB are free in {directory}"
        advice = (
            f"free some space. If the pool has not recovered a minute later, {restart_hint(NATS)}"
        )
        yield Finding("error", text, advice) if free < LOG_FREE_BYTES_MIN else Finding("ok", text)


def restart_hint(unit: str) -> str:
    """Return the instruction to restart a service, for use in advice."""
    return f"run `systemctl restart {unit}`" if has_systemd() else f"restart {unit}"


def service_log_hint(unit: str) -> str:
    """Return the command or file that shows a service's log, for use in advice."""
    return f"`journalctl -u {unit}`" if has_systemd() else f"{LOGS}/{unit}.log"


def check_api_port(port: int, unit: str, *, has_tls: bool = True) -> Iterator[Finding]:
    """Report whether vmpool, another process or nothing responds on the local API port.

    `unit` is the service that should be listening.
    """
    match probe_api_port(port, has_tls=has_tls):
        case "vmpool":
            yield Finding("ok", f"vmpool serves the API on port {port}")
        case "none":
            text = (
                f"nothing listens on the API port {port}: {unit} is not running, or is "
                "waiting to start"
            )
            yield Finding("error", text, f"check {service_log_hint(unit)}")
        case _:
            text = f"another process uses the API port {port}"
            advice = f"move {describe_listener(port)} to another port, then {restart_hint(unit)}"
            yield Finding("error", text, advice)


def check_event_log(config: MasterConfig) -> Iterator[Finding]:
    """Report an unreadable or lost event log, a damaged local store, and incomplete replicas."""
    try:
        is_empty, replicas = asyncio.run(_fetch_log_status(config))
    except (BusUnavailable, LogUnavailable, OSError) as error:
        text = f"the event log cannot be read: {error}"
        yield Finding(
            "error",
            text,
            f"a majority of the masters must be running; on this machine, check "
            f"{service_log_hint(NATS)}. If the others are lost for good, run `vmpool pool recover`",
        )
        yield from check_log_store(ROOT / NATS_STORE, config.pool)
        return
    if is_empty and config.has_history:
        advice = (
            "restore it from a master's log replica with `vmpool log restore --from-replica "
            "--config /etc/vmpool/master.toml`; if no machine has one, restore a backup with "
            "`vmpool pool restore FILE`"
        )
        yield Finding(
            "error",
            "the pool's event log is lost: the masters are waiting for it to be restored",
            advice,
        )
    yield from check_log_store(ROOT / NATS_STORE, config.pool)
    for name in (name for name, is_complete in replicas.items() if not is_complete):
        where = "on this machine" if name == config.name else f"on {name}"
        advice = f"check that machine for a full disk, then {restart_hint(NATS)}"
        yield Finding("error", f"the log store {where} is incomplete", advice)


def check_log_store(directory: Path, pool: str) -> Iterator[Finding]:
    """Report damage to the local log store, or an unsupported version of nats-server.

    Nothing is reported if `directory` does not exist.
    """
    if not directory.exists():
        return
    files = StoreScanner(
        directory, gapless=Topics(pool).log_stream, server=ServerVersion("127.0.0.1")
    )
    found = files.scan(is_urgent=True)
    if found.is_unsupported:
        text = f"the log store is neither checked nor repaired: {found.damage}"
        yield Finding("error", text, f"reinstall the vmpool package, then {restart_hint(NATS)}")
    elif found.damage:
        text = f"the log store on this machine is damaged: {found.damage}"
        advice = f"vmpool-machine repairs it automatically if that is safe; otherwise see {RUNBOOK}"
        yield Finding("error", text, advice)


def check_periodic_jobs(directory: Path, unit: str) -> Iterator[Finding]:
    """Report a service's failed or overdue periodic jobs, or that all run on time.

    The states come from a file in `directory`. If it is older than OVERDUE_S, only that is
    reported. Nothing is reported if it is missing or unreadable.
    """
    try:
        states = msgspec.json.decode(
            (directory / JOB_STATES_FILE).read_bytes(), type=dict[str, JobState]
        )
        age_s = time.time() - (directory / JOB_STATES_FILE).stat().st_mtime
    except OSError, msgspec.DecodeError:
        return  # The service was just installed, or is not running, which another check reports.
    if age_s > OVERDUE_S:
        text = (
            f"{unit} has not updated its job status for {age_s / 60:.0f} min: it has exited, "
            "or hangs"
        )
        yield Finding("error", text, f"check {service_log_hint(unit)}, then {restart_hint(unit)}")
        return
    failed = {name: state.error for name, state in states.items() if state.error}
    overdue = {
        name: f"has not finished for {-state.ended_at:.0f} s"
        for name, state in states.items()
        if -state.ended_at > 2 * state.every_s + OVERDUE_S
    }
    for name, problem in (overdue | failed).items():
        yield Finding("error", f"{unit}, {name}: {problem}", f"check {service_log_hint(unit)}")
    if not (overdue or failed):
        yield Finding("ok", f"{unit} runs all of its {len(states)} periodic jobs on time")


async def _fetch_log_status(config: MasterConfig) -> tuple[bool, dict[str, bool]]:
    """Return whether the event log is empty, and whether each server's replica is complete.

    A missing stream counts as an empty log.
    """
    async with nats_connection(config) as bus:
        topics = Topics(config.pool)
        replicas = await fetch_store_completeness(bus, topics, timeout_s=RESPONSE_TIMEOUT_S)
        try:
            return await JetStreamLog(bus, topics).last() is None, replicas
        except LogUnavailable as error:
            cause = error.__cause__
            if isinstance(cause, StreamRefused) and cause.code == STREAM_NOT_FOUND:
                return True, replicas  # No master has recreated the stream yet.
            raise


@asynccontextmanager
async def nats_connection(config: AgentConfig | MasterConfig) -> AsyncIterator[NatsBus]:
    """Yield a NATS connection with the credentials of this machine's agent or master.

    Raises:
        BusUnavailable: no server accepts the connection.
    """
    credentials = nats_credentials(config)
    bus = await connect(
        config.nats_urls, name="doctor", credentials=credentials, timeout_s=RESPONSE_TIMEOUT_S
    )
    try:
        yield bus
    finally:
        await bus.close()
