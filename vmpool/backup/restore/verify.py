"""Boot tests: prove that a backup is usable by booting a copy in an isolated network.

The test VM, its disks and its network are deleted afterwards. If the process is killed, the next
test deletes them.

User-supplied patterns are matched with RE2, which runs in linear time. Python's `re` can take
exponential time on some patterns.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from shared.backup.managed_state import OwningJob
from shared.settings.definitions import BACKUP_EXPECT, READY_PORT
from shared.xenapi.enums import JobPurpose
from vmpool.backup.errors import BackupError, InvalidSetting
from vmpool.backup.restore.vm import restore
from vmpool.backup.store.description import Backup, PassedBootTest
from vmpool.backup.store.directory import Store
from vmpool.client.api import Fields, api, task_api
from vmpool.client.disks import destroy_with_disks
from vmpool.client.errors import ApiError, OperationError, is_leader_unavailable
from vmpool.client.lookup import TEXT_CONSOLE, consoles_of
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Progress

# The text that Linux prints on its text console when it has booted.
DEFAULT_PATTERN: Final = "login:"
# The ports that Linux (SSH) and Windows (Remote Desktop) open when they have booted.
DEFAULT_PORTS: Final = (22, 3389)
POLL_INTERVAL_S: Final = 1.0
BOOT_TIMEOUT_S: Final = 600.0
CONSOLE_BYTES_MAX: Final = 65_536
EVIDENCE_CHARACTERS_MAX: Final = 80
IN_USE_OR_GONE: Final = (
    *("HANDLE_INVALID", "OPERATION_BLOCKED", "OTHER_OPERATION_IN_PROGRESS"),
    *("VDI_IN_USE", "VM_BAD_POWER_STATE", "NETWORK_CONTAINS_VIF"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class BootCriteria:
    """The criteria by which a boot test detects that the guest has booted.

    Attributes:
        expected: A regular expression for the output of the text console, or "" for the default.
        port: A TCP port that the guest opens, or 0 for the default.
        timeout_s: The time that the guest may take.
    """

    expected: str = ""
    port: int = 0
    timeout_s: float = BOOT_TIMEOUT_S


def run_boot_test(
    client: PoolClient, progress: Progress, store: Store, backup: Backup, criteria: BootCriteria
) -> PassedBootTest:
    """Restore a backup as a temporary VM, boot it, and return the successful result.

    Both success and failure are recorded in the backup's description, except for a failure to reach
    the master. The test VM, its disks and its isolated network are destroyed afterwards. Leftovers
    of earlier tests of this store are destroyed first.

    Raises:
        ClientError: The VM could not be restored or started, or did not boot in time.
        InvalidSetting: The console pattern is invalid. This failure is not recorded.
    """
    pattern, ports = resolve_boot_criteria(
        backup.record["other_config"], criteria.expected, criteria.port
    )
    job = OwningJob(JobPurpose.BOOT_TEST, store.identity)
    remove_job_objects(client, job)
    try:
        network = create_isolated_network(client, job) if backup.vifs else ""
        vm = restore(
            client,
            progress,
            store,
            backup,
            name=f"{backup.name} (backup check)",
            network=network,
            job=job,
        )
        progress_label = f"Starting a copy of {backup.name}"
        task_api(client, progress, progress_label).VM.start(vm, False, False)
        progress.notify(f"Waiting for the copy of {backup.name} to boot")
        evidence = wait_for_boot(
            client, vm, pattern, ports if backup.vifs else (), criteria.timeout_s
        )
    except (OperationError, ApiError) as error:
        if not is_leader_unavailable(error):
            store.write_description(msgspec.structs.replace(backup, failed=datetime.now(UTC)))
        raise
    finally:
        client.disconnect()
        remove_job_objects(client, job)
    result = PassedBootTest(at=datetime.now(UTC), sign=evidence)
    store.write_description(msgspec.structs.replace(backup, proof=result, failed=None))
    return result


def resolve_boot_criteria(
    config: dict[str, str], expected: str, port: int
) -> tuple[Any, tuple[int, ...]]:
    """Return the compiled console pattern and the TCP ports, any of which indicates a boot.

    `expected` and `port` override the VM's settings in `config`, its `other_config`. The default
    pattern is "login:". Ports 22 and 3389 are used only if neither a pattern nor a port is set.

    Raises:
        InvalidSetting: The pattern is not a valid RE2 regular expression.
    """
    import re2

    text, custom_port = (
        expected or BACKUP_EXPECT.value_in(config),
        port or READY_PORT.value_in(config),
    )
    # A custom pattern is meant to prove more than an open login port, so it disables the default
    # ports.
    ports = (custom_port,) if custom_port else () if text else DEFAULT_PORTS
    options = re2.Options()
    options.log_errors = False
    try:
        pattern = re2.compile((text or DEFAULT_PATTERN).encode(), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace")
        raise InvalidSetting(f"{text!r} is not a valid regular expression: {reason}") from None
    return pattern, ports


def create_isolated_network(client: PoolClient, job: OwningJob) -> str:
    """Create a network without a physical NIC for a boot test, and return its reference.

    The network belongs to `job`, for `remove_job_objects`.
    """
    record: Fields = {
        "name_label": "backup check",
        "name_description": "Temporary isolated network for a boot test",
        "MTU": 1500,
        "other_config": {},
        "tags": [],
    }
    return api(client).network.create_for_job(record, job.purpose.value, job.id)


def remove_job_objects(client: PoolClient, job: OwningJob) -> None:
    """Destroy the VMs, disks and networks that the pool has recorded as created by a job.

    The VMs' `blocked_operations` are cleared, and running VMs are powered off first. An object that
    is in use is left for the job's next run, so that no user can make the cleanup fail.
    """
    found = api(client).pool.get_job_objects(job.purpose.value, job.id)
    vms, disks, networks = (
        [ref for ref in found if found[ref] == name] for name in ("VM", "VDI", "network")
    )
    for vm in vms:
        with _ignore_in_use_or_gone():
            if api(client).VM.get_blocked_operations(vm):
                api(client).VM.set_blocked_operations(vm, {})
            if api(client).VM.get_power_state(vm) != "Halted":
                api(client).VM.hard_shutdown(vm)
            destroy_with_disks(client, [vm])
    for disk in disks:
        with _ignore_in_use_or_gone():
            if not api(client).VDI.get_record(disk)["VBDs"]:
                api(client).VDI.destroy(disk)
    for network in networks:
        with _ignore_in_use_or_gone():
            if not api(client).network.get_record(network)["VIFs"]:
                api(client).network.destroy(network)


@contextmanager
def _ignore_in_use_or_gone() -> Iterator[None]:
    """Suppress API errors that indicate that an object is in use or no longer exists."""
    try:
        yield
    except ApiError as api_error:
        if api_error.code not in IN_USE_OR_GONE:
            raise


def wait_for_boot(
    client: PoolClient,
    vm: str,
    expected: Any,
    ports: tuple[int, ...],
    timeout_s: float,
) -> str:
    """Wait until a guest has booted, and return a phrase that describes the evidence.

    The evidence is a response from the guest agent, a match of the compiled pattern `expected` on
    the text console, or an open port among `ports`. Carriage returns are sent to a silent console,
    to make the login prompt appear again.

    Raises:
        BackupError: The guest has stopped, or showed no evidence within `timeout_s`.
    """
    deadline, text = time.monotonic() + timeout_s, b""
    with _text_console(client, vm) as console:
        while time.monotonic() < deadline:
            if (state := api(client).VM.get_power_state(vm)) != "Running":
                raise BackupError(
                    f"the test VM started, but its power state then changed to {state}"
                )
            metrics = api(client).VM.get_guest_metrics(vm)
            if metrics != NULL and api(client).VM_guest_metrics.get_PV_drivers_detected(metrics):
                return "its guest agent responded"
            text = (text + _read_console(console))[-CONSOLE_BYTES_MAX:]
            if found := expected.search(text):
                line = text[text.rfind(b"\n", 0, found.start()) + 1 :].splitlines()[0]
                excerpt = line.decode(errors="replace").strip()[:EVIDENCE_CHARACTERS_MAX]
                return f"its console showed {excerpt!r}"
            for port in ports:
                if _is_port_open(client, vm, port):
                    return f"it accepted a connection on port {port}"
    last = text.decode(errors="replace").strip().splitlines()[-1:]
    closed = f", no open port {' or '.join(map(str, ports))}" if ports else ""
    last_line = f"; last console line: {last[0][:EVIDENCE_CHARACTERS_MAX]!r}" if last else ""
    raise BackupError(
        f"the guest did not boot within {timeout_s:.0f} s: no guest agent, no "
        f"{expected.pattern.decode()!r} on a text console{closed}{last_line}"
    )


def _is_port_open(client: PoolClient, vm: str, port: int) -> bool:
    """Return whether the guest accepts TCP connections on a port.

    The guest's host performs the probe, because no other machine can reach the isolated network.
    The result is False if the VM has no such data source, like a simulated guest.
    """
    try:
        return bool(api(client).VM.query_data_source(vm, f"tcp_port_{port}"))
    except ApiError as api_error:
        # A simulated guest has no network.
        if api_error.code != "INVALID_VALUE":
            raise
        return False


@contextmanager
def _text_console(client: PoolClient, vm: str) -> Iterator[socket.socket | None]:
    """Yield a socket that is connected to the guest's text console, or None if it has none."""
    location = consoles_of(client, vm).get(TEXT_CONSOLE)
    if location is None:
        yield None
        return
    with closing(client.open_console_socket(location)) as console:
        console.settimeout(POLL_INTERVAL_S)
        yield console


def _read_console(console: socket.socket | None) -> bytes:
    """Return the console output that arrives within POLL_INTERVAL_S, or b"".

    If the console is silent, a carriage return is sent, which makes a login prompt appear again.
    """
    with suppress(OSError):
        try:
            if console is not None and (output := console.recv(CONSOLE_BYTES_MAX)):
                return output
        except TimeoutError:
            assert console is not None
            console.sendall(b"\r")
            return b""
    time.sleep(POLL_INTERVAL_S)
    return b""
