"""Validates the options of `vmpool up`, locks its data directory, and selects its ports."""

import contextlib
import fcntl
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from pool_master.shell.process.nats_server import find_binary, free_port
from shared.network.listener import assert_port_free
from shared.process.extras import LIBVIRT_PYTHON
from vmpool.client.errors import OperationError
from vmpool.client.settings import (
    CONFIG_FILE,
    default_data_directories,
    is_in_pool,
    is_up_directory,
    master_password,
)
from vmpool.machine.config.plan import MASTERS

HYPERVISORS: Final = ("simulated", "embed", "lab")
PORTS: Final = range(1 << 16)


class UpError(Exception):
    """The pool cannot be started. The message is meant for the user."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """The command-line options of `vmpool up`."""

    hosts: int
    hypervisor: str
    data: Path
    listen: str
    user: str
    password_file: Path | None
    ready_file: Path | None
    pool: str = "vmpool"
    # None keeps the number of an existing pool.
    masters: int | None = None


def validate_options(options: UpOptions) -> None:
    """Check the options before any process is started.

    Raises:
        UpError: The data directory is reserved for another pool, the hypervisor is unknown or lacks
            libvirt's Python bindings, --listen has no valid port, the password file has no usable
            password, the ready file's directory does not exist, or --masters is not 1 or 3.
        NatsServerError: nats-server is not installed, or is too old.
    """
    _refuse_foreign_directory(options.data)
    if options.masters not in {None, 1, MASTERS}:
        raise UpError(f"invalid --masters {options.masters}: use 1 or {MASTERS}")
    if options.hypervisor not in HYPERVISORS:
        raise UpError(
            f"invalid --hypervisor {options.hypervisor}: use one of {', '.join(HYPERVISORS)}"
        )
    if options.hypervisor != HYPERVISORS[0] and find_spec("libvirt") is None:
        raise UpError(f"--hypervisor {options.hypervisor} needs {LIBVIRT_PYTHON}")
    _, _, port = options.listen.rpartition(":")
    if not (port.isdecimal() and int(port) in PORTS):
        raise UpError(f"invalid --listen {options.listen}: use ADDRESS:PORT")
    if options.password_file is not None and not read_password(options.password_file, options.user):
        raise UpError(f"--password-file {options.password_file} contains no password")
    _refuse_weak_password(options)
    if options.ready_file is not None and not options.ready_file.absolute().parent.is_dir():
        raise UpError(f"--ready-file {options.ready_file}: the directory does not exist")
    find_binary()


def _refuse_weak_password(options: UpOptions) -> None:
    """Raise `UpError` if --password-file has a weak password for a reachable new pool.

    Nothing is checked if the pool already exists or listens on a loopback address.
    """
    from pool_master.config import is_loopback
    from pool_master.shell.sessions.password_strength import ADVICE, password_weakness

    file, address = options.password_file, options.listen.rpartition(":")[0].strip("[]")
    if file is None or is_up_directory(options.data) or is_loopback(address):
        return
    if weakness := password_weakness(read_password(file, options.user), options.user):
        raise UpError(f"--password-file {file}: the password is {weakness}. {ADVICE}")


def _refuse_foreign_directory(data: Path) -> None:
    """Raise `UpError` if a trial pool in `data` would hide another pool from the CLI.

    That is the case for a default data directory on a machine that is in a pool, and for a
    directory with a vmpool.json that `vmpool up` did not write.
    """
    if is_in_pool() and data.absolute() in [each.absolute() for each in default_data_directories()]:
        raise UpError(
            "this machine is in a pool, and the CLI would connect to the trial pool instead. To "
            "diagnose the machine, run `vmpool doctor`. To run a trial pool here, specify "
            "another directory with --data DIR"
        )
    if (data / CONFIG_FILE).exists() and not is_up_directory(data):
        raise UpError(
            f"{data / CONFIG_FILE} refers to a pool on other machines: specify another directory "
            "with --data DIR"
        )


def read_password(file: Path, user: str) -> str:
    """Return a user's password from a password file.

    Raises:
        UpError: The file cannot be read, or the password is ambiguous.
    """
    try:
        return master_password(file, user, default_user=user) or ""
    except OperationError as error:
        raise UpError(str(error)) from error


@contextlib.contextmanager
def lock_data_directory(data: Path) -> Iterator[None]:
    """Hold an exclusive lock on the data directory during the block.

    Raises:
        UpError: Another `vmpool up` holds the lock.
    """
    with (data / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UpError(f"another `vmpool up` is already using {data}") from None
        yield


def resolve_listen_addresses(listen: str, data: Path, masters: int) -> list[str]:
    """Return the ADDRESS:PORT of each master's API, after checking that the ports are free.

    The first master gets the port in `listen`. For port 0 and for the other masters, the port of
    the previous run is selected if it is still free, and otherwise a new one. These choices are
    stored in the files `port`, `port2` and `port3` in `data`.

    Raises:
        UpError: The requested port is in use, or the address is not local.
    """
    host, _, port = listen.rpartition(":")
    ports = [
        _require_free_port(host, int(port)) if port != "0" else persistent_port(host, data / "port")
    ]
    for number in range(2, masters + 1):
        ports.append(persistent_port(host, data / f"port{number}", taken=ports))
    return [f"{host}:{each}" for each in ports]


def persistent_port(host: str, file: Path, *, taken: Collection[int] = ()) -> int:
    """Return the port stored in `file` if it is free; otherwise store and return a new one.

    Reusing the port lets clients find the pool at the same address after a restart. The ports in
    `taken` have been selected for other servers, which do not listen yet.

    Raises:
        UpError: The address is not local.
    """
    try:
        port = _require_free_port(host, int(file.read_text()))
    except OSError, ValueError, UpError:
        port = _require_free_port(host, 0)
    while port in taken:
        port = _require_free_port(host, 0)
    file.write_text(str(port))
    return port


def _require_free_port(host: str, port: int) -> int:
    """Return `port`, or any free port if it is 0. Raise `UpError` if it cannot be bound."""
    try:
        # Check now, because a master would keep retrying and report that only in its service log.
        port = port or free_port(host.strip("[]"))
        assert_port_free(host.strip("[]"), port)
    except OSError as error:
        raise UpError(f"cannot listen on {host}:{port}: {error}") from error
    return port
