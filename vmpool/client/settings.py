"""Determines the server and the credentials that a command uses.

The order of precedence is: command line, environment, vmpool.json in the data directory, defaults.

The data directory is --data or VMPOOL_DATA. Otherwise it is the first of ./.vmpool, ~/.vmpool and
/etc/vmpool (on a master) that contains a vmpool.json. On a machine that belongs to a pool, a
directory of `vmpool up` is used only if it is specified explicitly.

No file is read before a command needs it. A vmpool.json that belongs to another user than root or
the current one is rejected, because it names the file whose content is sent as the password. So is
a symbolic link, whose target another user may have chosen.

On a master, vmpool.json also names the machine secret, which proves that the user is root there.
"""

import getpass
import json
import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from shared.process.text_files import TEXT_BYTES_MAX, decode_text, read_small_file
from shared.protocol.machine_login import MachineLogin
from shared.protocol.password_file import FILE_BYTES_MAX, parse_password_file
from vmpool.client.errors import OperationError, UsageError, wrap_os_error
from vmpool.client.second_factor import SecondFactor

CONFIG_FILE: Final = "vmpool.json"
MACHINE_DIRECTORY: Final = Path("/etc/vmpool")
SERVER_DEFAULT: Final = "http://127.0.0.1:8080"
USER_DEFAULT: Final = "root"
SCHEMES: Final = ("http://", "https://", "unix:")


@dataclass(frozen=True, slots=True, kw_only=True)
class GlobalOptions:
    """The options that precede the command name. Options that were not given are empty."""

    server: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    password_file: str = ""
    data: str = ""
    ca_file: str = ""
    is_insecure: bool = False
    at: str = ""
    second_factor: SecondFactor | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The addresses and credentials for logging in to a pool.

    Attributes:
        servers: The URLs to try. Any master works, because a standby redirects to the leader.
        authority: CA certificates (PEM) that are trusted in addition to `ca_file`.
        at: An ISO 8601 time or an event sequence number. If set, the session shows the pool's state
            at that point.
        remedy: The advice in the error message if no server responds.
        is_fixed: If true, redirects to the leader are not followed.
        is_forwarded: If true, a standby is asked to forward the connection to the leader.
        second_factor: The source of one-time codes. If None, the user is never prompted for one.
        machine: Identifies root or the machine service on a master. None for all other clients.
    """

    servers: tuple[str, ...]
    user: str
    password: str = field(repr=False)
    ca_file: str
    is_insecure: bool
    authority: str = ""
    at: str = ""
    remedy: str = ""
    is_fixed: bool = False
    is_forwarded: bool = False
    machine: MachineLogin | None = field(default=None, repr=False)
    second_factor: SecondFactor | None = field(default=None, compare=False)


def data_directory(given: str) -> Path:
    """Return the data directory: `given`, or else $VMPOOL_DATA, or else a default.

    The default is the first of ./.vmpool, ~/.vmpool and /etc/vmpool that has a readable
    vmpool.json. On a pool member, directories of `vmpool up` are skipped. If none qualifies, the
    result is /etc/vmpool on a pool member, and otherwise ~/.vmpool.
    """
    if given := given or os.environ.get("VMPOOL_DATA", ""):
        return Path(given)
    directories, is_member = default_data_directories(), is_in_pool()
    found = (x for x in directories if os.access(x / CONFIG_FILE, os.R_OK))
    # A trial pool from an earlier `vmpool up` is not the pool that this machine belongs to now.
    usable = (x for x in found if not (is_member and is_up_directory(x)))
    return next(usable, MACHINE_DIRECTORY if is_member else directories[1])


def default_data_directories() -> tuple[Path, Path, Path]:
    """Return the directories that are searched for a vmpool.json, in order."""
    return Path(".vmpool"), Path.home() / ".vmpool", MACHINE_DIRECTORY


def is_in_pool() -> bool:
    """Return whether /etc/vmpool has an agent or master configuration visible to this user."""
    return any(
        os.access(MACHINE_DIRECTORY / name, os.F_OK) for name in ("agent.toml", "master.toml")
    )


def is_up_directory(data: Path) -> bool:
    """Return whether a data directory contains a pool of `vmpool up`, not just a pool's address."""
    return any((data / name).is_dir() for name in ("master", "master1"))


def stored_config(data: Path) -> dict[str, Any]:
    """Return the content of a data directory's vmpool.json, or {} if the file does not exist.

    Raises:
        OperationError: The file is unreadable, invalid or a symbolic link, or belongs to neither
            root nor this user.
    """
    path = data / CONFIG_FILE
    try:
        # Check the open file, because the directory's owner can replace it at any time.
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            owner = os.fstat(file.fileno()).st_uid
            is_trusted = owner in {0, os.geteuid()}
            content = file.read(TEXT_BYTES_MAX) if is_trusted else b"null"
            config = json.loads(decode_text(content, str(path)))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError) as error:
        reason = "it is a symbolic link: replace it by a copy" if os.path.islink(path) else error
        raise OperationError(f"{path} cannot be read: {reason}") from error
    if not is_trusted:
        raise OperationError(
            f"{path} belongs to another user (uid {owner}): specify the server with --server"
        )
    if not isinstance(config, dict):
        raise OperationError(f"{path} is not a JSON object")
    return config


def options_from_directory(directory: Path) -> GlobalOptions:
    """Return the login options in a data directory's vmpool.json, ignoring the environment.

    Raises:
        OperationError: The file is missing or invalid, or specifies no server.
    """
    config = stored_config(directory)
    if not config.get("server"):
        raise OperationError(f"{directory} has no vmpool.json that specifies a server")
    password = config.get("password_file")
    return GlobalOptions(
        server=str(config["server"]),
        user=str(config.get("user") or ""),
        password_file=str(directory / str(password)) if password else "",
        data=str(directory),
        ca_file=_ca_file(config, directory),
    )


def resolve_target(options: GlobalOptions, *, may_prompt: bool = True) -> Target:
    """Return the servers and credentials from the options, the environment and vmpool.json.

    If no password is configured, the user is prompted for one. If `may_prompt` is false, a missing
    password is an error instead, and no one-time code is used. If all servers are Unix sockets, a
    missing password is "" and causes neither a prompt nor an error.

    Raises:
        UsageError: A server URL is invalid, or no password is available.
        OperationError: vmpool.json or the password file cannot be read.
    """
    data = data_directory(options.data)
    config = stored_config(data)
    explicit_server = options.server or os.environ.get("VMPOOL_SERVER")
    # The CA in vmpool.json applies only to the server in that file.
    uses_config_server = not explicit_server
    server = explicit_server or config.get("server") or SERVER_DEFAULT
    servers = tuple(part.strip() for part in str(server).split(",") if part.strip())
    for part in servers:
        if not part.startswith(SCHEMES):
            raise UsageError(
                f"invalid --server {part}: use http://HOST:PORT, https://HOST or unix:/PATH"
            )
    return Target(
        servers=servers,
        user=options.user or config.get("user") or USER_DEFAULT,
        password=_password(options, config, data, servers, may_prompt=may_prompt),
        ca_file=options.ca_file or (_ca_file(config, data) if uses_config_server else ""),
        is_insecure=options.is_insecure,
        at=options.at,
        machine=None if options.is_insecure else _root_login(config, data, servers),
        second_factor=options.second_factor if may_prompt else None,
        remedy=_no_response_advice(data if uses_config_server and config else None),
    )


def _root_login(
    config: dict[str, Any], data: Path, servers: tuple[str, ...]
) -> MachineLogin | None:
    """Return the proof of being root on a master, or None if this user cannot read it.

    The result is also None if one of `servers` is not in vmpool.json, and so may be another pool's.
    """
    name, own_servers = config.get("machine_secret_file"), str(config.get("server")).split(",")
    if not name or not {*servers} <= {server.strip() for server in own_servers}:
        return None
    try:
        return MachineLogin((data / str(name)).read_text().strip(), is_service=False)
    except OSError, UnicodeError:
        return None


def _no_response_advice(data: Path | None) -> str:
    """Return the advice for the case that no server responds.

    Args:
        data: The data directory that specified the server, if any.
    """
    if data is None or not (is_up_directory(data) or is_in_pool()):
        return (
            "is the pool running? Run `vmpool doctor` on its machines to diagnose it, or "
            "`vmpool up` to start a trial pool here"
        )
    if is_up_directory(data):
        return "is the pool running? Run `vmpool up` to start it again"
    has_systemd = Path("/run/systemd/system").exists()
    log = "`journalctl -u vmpool-master`" if has_systemd else "/var/log/vmpool/vmpool-master.log"
    return (
        f"run `vmpool doctor` to diagnose this machine, and check the master's service log: {log}"
    )


def _ca_file(config: dict[str, Any], data: Path) -> str:
    # Paths are relative to vmpool.json, so that the directory can be copied to another machine.
    return str(data / str(config["ca_file"])) if config.get("ca_file") else ""


def _password(
    options: GlobalOptions,
    config: dict[str, Any],
    data: Path,
    servers: tuple[str, ...],
    *,
    may_prompt: bool,
) -> str:
    """Return the password from the options or a password file, or else prompt for it.

    The password file of vmpool.json is used only for that file's user, or for a user that it lists.
    Without a configured password, the result is "" if all servers are Unix sockets.

    Raises:
        UsageError: No pool is configured on this machine, or prompting is not possible.
        OperationError: The password file cannot be read.
    """
    if options.password:
        return options.password
    explicit_file = options.password_file or os.environ.get("VMPOOL_PASSWORD_FILE", "")
    user = str(options.user or config.get("user") or USER_DEFAULT)
    if explicit_file:
        return _explicit_password(Path(explicit_file), user)
    if config.get("password_file"):
        # On a master, the file has root's password, which is wrong for `--user anna`.
        path, owner = data / str(config["password_file"]), str(config.get("user", user))
        password = master_password(path, user, default_user=owner)
        if password is not None or user == owner:
            return password or ""
    if all(server.startswith("unix:") for server in servers):
        return ""  # Local root needs no password on the Unix socket.
    if not config and servers == (SERVER_DEFAULT,) and MACHINE_DIRECTORY.is_dir():
        raise UsageError(_no_pool_message())
    if not may_prompt:
        raise UsageError(f"no password is configured for {user}: use --password-file")
    return _prompt_for_password(user)


def master_password(path: Path, user: str, *, default_user: str) -> str | None:
    """Return the password that a master with this password file accepts for a user, if any.

    Raises:
        OperationError: The file cannot be read, or the user's password is ambiguous.
    """
    parsed = parse_password_file(default_user, _read_password_file(path))
    if parsed.is_ambiguous and user == default_user:
        raise OperationError(f"in the password file {path}, {parsed.problem}: {parsed.advice}")
    return parsed.password_of(user)


def _explicit_password(path: Path, user: str) -> str:
    """Return a user's password from --password-file, which may be a master's password file.

    If that format gives the user no password, the result is the first non-empty line.
    """
    content = _read_password_file(path)
    parsed = parse_password_file(user, content)
    if (password := parsed.password_of(user)) is not None:
        return password
    with wrap_os_error(f"the password file {path} cannot be read"):
        return next(filter(None, decode_text(content, str(path)).splitlines()), "")


def _read_password_file(path: Path) -> bytes:
    with wrap_os_error(f"the password file {path} cannot be read"):
        return read_small_file(path, FILE_BYTES_MAX)


def _no_pool_message() -> str:
    """Explain why no pool was found on a machine that has the vmpool package installed.

    Only masters have a vmpool.json, and only root can read it.
    """
    if os.geteuid() != 0:
        return (
            "only root can access this machine's pool: use sudo, or specify a server with --server"
        )
    if (MACHINE_DIRECTORY / "agent.toml").exists():
        return (
            "this machine has no master: run the command on a master, or specify one with "
            "--server https://…"
        )
    return (
        "this machine is not in a pool: create one with `vmpool pool init`, or join one with "
        "`vmpool pool join TOKEN`"
    )


def _prompt_for_password(user: str) -> str:
    if not sys.stdin.isatty():
        raise UsageError(
            "no password: specify a password file with --password-file or VMPOOL_PASSWORD_FILE "
            "(`vmpool up` writes one to its data directory, which --data DIR selects)"
        )
    return getpass.getpass(f"Password of {user}: ", stream=sys.stderr)
