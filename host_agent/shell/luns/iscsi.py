"""Discovers iSCSI targets, and logs in to them with open-iscsi.

iscsiadm accepts a password only on its command line, which all users can read, or from files in
/etc/iscsi, which belong to the machine's administrator. Each iscsiadm therefore runs in a mount
namespace in which a temporary directory replaces /etc/iscsi. The directory has the machine's
iscsid.conf, followed by the settings of one SR. iscsiadm passes these settings to the machine's
iscsid, so no record or password is left on disk.

The sessions have an interface name of their own. That distinguishes them from the machine's
sessions, which are used if they exist, but are never closed.

The CHAP password is only in `/run`, so after a reboot a host connects when the leader attaches the
SR. A udev rule keeps the machine from activating what it finds on these LUNs, or inside guests'
disks.
"""

import asyncio
import re
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from host_agent.shell.luns.devices import read_attribute
from host_agent.shell.luns.programs import failure_reason, run, run_directory
from shared.storage.luns import (
    TARGETS_MAX,
    IscsiTarget,
    LunError,
    LunFault,
    is_iscsi_name,
    portal_name,
)

INTERFACE: Final = "vmpool"
# The interface of a session that only tests a password.
_TEST_INTERFACE: Final = "vmpool-test"
_CONFIGURATION: Final = Path("/etc/iscsi")
_INITIATOR_FILE: Final = _CONFIGURATION / "initiatorname.iscsi"
_SESSIONS: Final = Path("/sys/class/iscsi_session")
_DISCOVERY_TIMEOUT_S: Final = 10.0
_COMMAND_TIMEOUT_S: Final = 20.0
_RECOVERY_TIMEOUT_S: Final = "5"
_SETTINGS: Final = {
    "node.startup": "manual",
    "node.leading_login": "No",
    "node.session.nr_sessions": "1",
    "node.session.scan": "auto",
    # One attempt for the first login, and unlimited attempts to restore a session.
    "node.session.initial_login_retry_max": "1",
    "node.session.reopen_max": "0",
    "node.conn[0].timeo.login_timeout": "10",
    # A silent path is detected within 10 s, and its commands move to another path 5 s later.
    "node.conn[0].timeo.noop_out_interval": "5",
    "node.conn[0].timeo.noop_out_timeout": "5",
    "node.session.timeo.replacement_timeout": _RECOVERY_TIMEOUT_S,
    "discovery.sendtargets.reopen_max": "1",
}
# Distributions keep the database of open-iscsi in one of these two directories.
_IN_NAMESPACE: Final = (
    'for path in /etc/iscsi /var/lib/iscsi; do [ ! -d $path ] || mount -n --bind "$0" $path || exit'
    '; done; exec iscsiadm "$@"'
)
# The exit codes of iscsiadm.
_SESSION_EXISTS: Final = 15
_NOTHING_FOUND: Final = 21
_REFUSED: Final = (5, 19, 24)
_NO_DAEMON: Final = (12, 18, 20)
_TARGET_LINE: Final = re.compile(r"^(\[[0-9a-fA-F:.]+\]:\d+|[\w.-]+:\d+),-?\d+ (\S+)$", re.M)


@dataclass(frozen=True, slots=True)
class Credentials:
    """A CHAP user name and password. Both are empty if the target needs no authentication."""

    user: str = ""
    password: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """An iSCSI session of the kernel, with a `name` such as session1 and an `adapter` such as host1.

    `is_own` is False for a session that the machine's own configuration has opened.
    """

    name: str
    adapter: str
    target: IscsiTarget
    is_own: bool
    is_logged_in: bool
    credentials: Credentials


def initiator_name() -> str:
    """Return the machine's initiator name, or "" if it has none."""
    found = re.search(r"^InitiatorName=(\S+)", read_attribute(_INITIATOR_FILE), re.MULTILINE)
    return found[1] if found else ""


def list_sessions() -> list[Session]:
    """Return the machine's sessions, including those that have lost their connection."""
    sessions = []
    for path in sorted(_SESSIONS.glob("session*")):
        connection = Path(f"/sys/class/iscsi_connection/connection{_session_id(path.name)}:0")
        address, port = (
            read_attribute(connection / f"persistent_{x}") for x in ("address", "port")
        )
        user, password = (read_attribute(path / name) for name in ("username", "password"))
        interface = read_attribute(path / "ifacename")
        if interface != _TEST_INTERFACE:
            iqn = read_attribute(path / "targetname")
            sessions.append(
                Session(
                    name=path.name,
                    adapter=(path / "device").resolve().parent.name,
                    target=IscsiTarget(iqn=iqn, portal=portal_name(address, port)),
                    is_own=interface == INTERFACE,
                    is_logged_in=read_attribute(path / "state") == "LOGGED_IN",
                    credentials=Credentials(
                        *("" if x == "(null)" else x for x in (user, password))
                    ),
                )
            )
    return sessions


async def discover(
    portals: tuple[str, ...], credentials: Credentials
) -> tuple[tuple[IscsiTarget, ...], tuple[str, ...]]:
    """Return the targets that the portals advertise, and the portals that have not responded.

    Raises:
        LunError: No portal has responded, or all have refused the discovery.
    """
    results = await asyncio.gather(*(_discover_at(portal, credentials) for portal in portals))
    failed = {
        portal: result
        for portal, result in zip(portals, results, strict=True)
        if result.returncode not in {0, _NOTHING_FOUND}
    }
    if len(failed) == len(portals):
        raise _connection_error(failed)
    found = {
        IscsiTarget(iqn=iqn, portal=portal)
        for result in results
        for portal, iqn in _TARGET_LINE.findall(result.stdout)
        # A link-local address is useless without the name of an interface.
        if is_iscsi_name(iqn) and not portal.lower().startswith("[fe80:")
    }
    return tuple(sorted(found, key=lambda x: (x.iqn, x.portal))[:TARGETS_MAX]), tuple(failed)


async def log_in(targets: tuple[IscsiTarget, ...], credentials: Credentials) -> None:
    """Log in to each of the targets that has no session yet.

    A session that has lost its connection is replaced if its credentials are outdated. If a working
    session has other credentials, the new ones are tested, so that a wrong password is noticed now
    and not after the next reboot.

    Raises:
        LunError: No session works, or the target has refused the credentials in the test.
    """
    others = [
        session
        for session in list_sessions()
        if session.is_own and session.target in targets and session.credentials != credentials
    ]
    if working := [session for session in others if session.is_logged_in]:
        await _test_credentials(working[0].target, credentials)
    await log_out(session for session in others if not session.is_logged_in)
    existing = {session.target for session in list_sessions()}
    missing = [target for target in targets if target not in existing]
    results = await asyncio.gather(*(_log_in_to(x, credentials, INTERFACE) for x in missing))
    for session in list_sessions():
        # A restarted iscsid resets the timeout to its default, unless it was set through sysfs.
        if session.is_own:
            with suppress(OSError):
                (_SESSIONS / session.name / "recovery_tmo").write_text(_RECOVERY_TIMEOUT_S)
    if not any(x.is_logged_in and x.target in targets for x in list_sessions()):
        failures = {target.portal: result for target, result in zip(missing, results, strict=True)}
        lost = CompletedProcess[str]((), 1, "", "the session has lost its connection")
        raise _connection_error(failures or {targets[0].portal: lost})


async def log_out(sessions: Iterable[Session]) -> None:
    """Close sessions. A session that cannot be closed stays, which does no harm."""
    await asyncio.gather(*(_log_out_of(session.name) for session in sessions))


async def _log_out_of(name: str) -> None:
    await _iscsiadm(_SETTINGS, ("--mode", "session", "--sid", _session_id(name), "--logout"))


async def _test_credentials(target: IscsiTarget, credentials: Credentials) -> None:
    try:
        result = await _log_in_to(target, credentials, _TEST_INTERFACE)
    finally:
        for path in _SESSIONS.glob("session*"):
            if read_attribute(path / "ifacename") == _TEST_INTERFACE:
                await _log_out_of(path.name)
    if result.returncode in _REFUSED:
        raise _connection_error({target.portal: result})


async def _discover_at(portal: str, credentials: Credentials) -> CompletedProcess[str]:
    """Run a discovery without credentials, as most targets expect, and with them if necessary."""
    arguments = ("--mode", "discovery", "--type", "sendtargets", "--portal", portal)
    result = await _iscsiadm(_SETTINGS, arguments, timeout_s=_DISCOVERY_TIMEOUT_S)
    if result.returncode in _REFUSED and credentials.user:
        settings = _SETTINGS | _chap_settings("discovery.sendtargets", credentials)
        return await _iscsiadm(settings, arguments, timeout_s=_DISCOVERY_TIMEOUT_S)
    return result


async def _log_in_to(
    target: IscsiTarget, credentials: Credentials, interface: str
) -> CompletedProcess[str]:
    settings = _SETTINGS | _chap_settings("node.session", credentials)
    if interface == _TEST_INTERFACE:
        settings["node.session.scan"] = "manual"  # The session must not add paths.
    node = ("--mode", "node", "--targetname", target.iqn, "--portal", target.portal)
    node_on_interface = (*node, "--interface", interface)
    result = await _iscsiadm(
        settings, (*node_on_interface, "--op", "new"), (*node_on_interface, "--login")
    )
    if result.returncode == _SESSION_EXISTS:
        result.returncode = 0
    return result


async def _iscsiadm(
    settings: dict[str, str], *commands: tuple[str, ...], timeout_s: float = _COMMAND_TIMEOUT_S
) -> CompletedProcess[str]:
    """Run iscsiadm commands on one private database. Return the first failure or the last result."""
    with tempfile.TemporaryDirectory(prefix="iscsi-", dir=run_directory()) as name:
        _write_configuration(Path(name), settings)
        prefix = ("unshare", "--mount", "sh", "-c", _IN_NAMESPACE, name)
        for arguments in commands[:-1]:
            if (result := await run(*prefix, *arguments, timeout_s=timeout_s)).returncode:
                return result
        return await run(*prefix, *commands[-1], timeout_s=timeout_s)


def _write_configuration(directory: Path, settings: dict[str, str]) -> None:
    # The machine's credentials must not be sent to a portal that an API client has named.
    lines = [
        line
        for line in read_attribute(_CONFIGURATION / "iscsid.conf").splitlines()
        if not re.search(r"\.auth\.(authmethod|username|password)", line)
    ]
    lines += [f"{key} = {value}" for key, value in settings.items()]
    (directory / "iscsid.conf").write_text("\n".join(lines) + "\n")
    (directory / _INITIATOR_FILE.name).write_text(read_attribute(_INITIATOR_FILE) + "\n")
    (directory / "ifaces").mkdir()
    for interface in (INTERFACE, _TEST_INTERFACE):
        text = f"iface.iscsi_ifacename = {interface}\niface.transport_name = tcp\n"
        (directory / "ifaces" / interface).write_text(text)


def _chap_settings(prefix: str, credentials: Credentials) -> dict[str, str]:
    if not credentials.user:
        return {}
    values = {"authmethod": "CHAP", "username": credentials.user, "password": credentials.password}
    return {f"{prefix}.auth.{key}": value for key, value in values.items()}


def _connection_error(failures: dict[str, CompletedProcess[str]]) -> LunError:
    """Return the most specific error for the failed attempts, which are given by portal."""
    for portal, result in failures.items():
        if result.returncode in _NO_DAEMON:
            reason = f"iscsid does not respond ({failure_reason(result)}); start iscsid.service"
            return LunError(LunFault.ISCSI_DAEMON, reason)
        if result.returncode in _REFUSED:
            reason = (
                f"The iSCSI portal {portal} has refused the login; check the CHAP user name and "
                f"password, and that the target admits the initiator {initiator_name()}"
            )
            return LunError(LunFault.LOGIN, reason)
    detail = failure_reason(next(iter(failures.values())))
    reason = (
        f"Cannot connect to the iSCSI portal {', '.join(failures)} ({detail}); check the address, "
        "the port and the storage network"
    )
    return LunError(LunFault.UNREACHABLE, reason)


def _session_id(name: str) -> str:
    return name.removeprefix("session")
