"""Reconfigures this machine's interfaces through the network manager that controls them.

The manager (systemd-networkd, NetworkManager, ifupdown, or none) is detected for each interface.
`core/networks` decides which files to write and which commands to run. This module only inspects
the system, writes the files and runs the commands.
"""

import json
import os
import re
import shutil
import stat
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from host_agent.core.networks import ifupdown, iproute, network_manager, networkd
from host_agent.core.networks.change import (
    Change,
    Command,
    Connection,
    Interface,
    NetworkChangeError,
)
from host_agent.core.networks.ip_state import IPV4, Entry, default_metric, describe_entries
from host_agent.core.networks.references import check_files
from host_agent.shell.networks.bridges import INTERFACES, host_bridges, with_addresses
from host_agent.shell.networks.config_files import (
    read_files,
    read_hook_files,
    read_stanzas,
    read_started_names,
    read_text,
)
from host_agent.shell.networks.ip_state import await_state, read_state
from shared.limits.names import InterfaceName, is_interface_name, validate
from shared.process.files import remove_durably, write_atomically
from shared.process.programs import program_output, run_program
from shared.protocol.messages import ConnectNetwork, HostNetwork
from shared.xenapi.errors import PifConfigurationError

COMMAND_TIMEOUT_S: Final = 60.0
CONNECT_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.2
_NETWORKD_DIRECTORIES: Final = (
    "/etc/systemd/network",
    "/run/systemd/network",
    "/lib/systemd/network",
)
SYSTEMD: Final = Path("/run/systemd/system")
# Files that can have IP settings for an interface, and that vmpool does not convert.
_SYSCTL_FILES: Final = ("/etc/sysctl.conf", "/etc/sysctl.d/*.conf")
_NETWORKD_HOOKS: Final = ("/etc/networkd-dispatcher/*.d/*",)
_NETWORK_MANAGER_HOOKS: Final = (
    "/etc/NetworkManager/dispatcher.d/*",
    "/etc/NetworkManager/dispatcher.d/*.d/*",
)
_IFUPDOWN_EXTRAS: Final = ("/etc/dhcp/dhclient*.conf", "/etc/dhcpcd.conf", "/etc/network/routes")
_OWNER_ONLY: Final = 0o600
_IAID: Final = re.compile(r"IAID: ?(0x[0-9a-f]+)")


def read_interface(name: str, interfaces: Path = INTERFACES) -> Interface:
    """Return an interface's name, MAC address and MTU.

    Raises:
        OSError: The interface does not exist.
        InvalidValue: The name is not safe to use in commands and configuration files.
    """
    valid_name = validate(name, is_interface_name, "interface")
    mac, mtu = ((interfaces / valid_name / file).read_text().strip() for file in ("address", "mtu"))
    return Interface(name=valid_name, mac=mac, mtu=int(mtu))


def find_interface_by_address(address: str) -> str:
    """Return the name of the interface that has this IPv4 address, or "" if there is none."""
    for link in json_output("ip", "--json", "-4", "address", "show"):
        if any(each.get("local") == address for each in link.get("addr_info", ())):
            return str(link["ifname"])
    return ""


def hardware_addresses(interfaces: Path = INTERFACES) -> tuple[str, ...]:
    """Return the sorted permanent MAC addresses of the NICs, even if a bond overrides them.

    A container has no NICs. Its veth addresses are used only if it runs systemd, because other
    containers get new addresses at each start.
    """
    if not interfaces.is_dir():
        return ()
    links = json_output("ip", "--json", "link", "show")
    nics = [each for each in links if (interfaces / each["ifname"] / "device").exists()]
    if not nics and SYSTEMD.exists():
        nics = [each for each in links if "link_netnsid" in each]
    return tuple(sorted({each.get("permaddr") or each.get("address", "") for each in nics}))


def plan_bridge(interface: Interface, bridge: InterfaceName, state: Sequence[Entry]) -> Change:
    """Return the change that puts an interface into a new bridge, which gets its addresses.

    The change is specific to the network manager that currently controls the interface. Nothing is
    applied.

    Raises:
        NetworkChangeError: The configuration cannot be converted.
        OSError: A file cannot be read.
    """
    name, stanzas, started = interface.name, read_stanzas(), read_started_names()
    entries = [entry for entry in state if entry.uses(name)]
    files, profile = _networkd_files(name), _network_manager_profile(name)
    for stanza in stanzas if files or profile else ():
        if stanza.configures(name) and stanza.name in started and stanza.method != "manual":
            raise stanza.header.refusal(
                "configures an interface that another network manager also controls. Remove one "
                "of the two configurations"
            )
    check_files(read_files(_SYSCTL_FILES), name, bridge)
    if files:
        check_files(read_files(_NETWORKD_HOOKS), name, bridge)
        texts = {file: read_text(file) for file in files}
        iaid = _IAID.search(_output("networkctl", "status", "--no-pager", name))
        return networkd.bridge_change(interface, bridge, texts, iaid[1] if iaid else "")
    if profile:
        check_files(read_files(_NETWORK_MANAGER_HOOKS), name, bridge)
        active = network_manager.Configuration(
            profile=profile,
            entries=entries,
            leases=_output("nmcli", "--fields", "DHCP4,DHCP6", "device", "show", name),
            keyfiles=read_files([f"{network_manager.PERSISTENT_DIRECTORY}/*"]),
        )
        return network_manager.bridge_change(interface, bridge, active)
    if any(stanza.name == name for stanza in stanzas):
        check_files(read_hook_files(stanzas) | read_files(_IFUPDOWN_EXTRAS), name, bridge)
        current = ifupdown.Configuration(
            stanzas=stanzas,
            started=started,
            leases=read_files([f"/var/lib/dhcp/dhclient*.{name}.leases"]),
            dhcp_metric=default_metric(entries, IPV4),
        )
        return ifupdown.bridge_change(interface, bridge, current)
    return iproute.bridge_change(interface, bridge, entries)


def plan_connection(connection: Connection) -> Change:
    """Return the change that creates a bridge with an uplink. Nothing is applied.

    The change uses the network manager of the uplink's interface. If that interface is unmanaged,
    it uses the manager of another interface of this machine, or else plain `ip` commands.
    """
    device = (*connection.members, connection.device)[0]
    master = INTERFACES / device / "master"
    # Skip tap devices, which libvirt manages, and bonding_masters, which is not an interface.
    others = [
        path.name
        for path in sorted(INTERFACES.iterdir())
        if path.is_dir() and not (path / "tun_flags").exists()
    ]
    for name in (device, *([master.resolve().name] if master.exists() else []), *others):
        if files := _networkd_files(name):
            return networkd.connection_change(connection, files[0].name if name == device else "")
        if _network_manager_profile(name):
            return network_manager.connection_change(connection)
        if any(stanza.name == name for stanza in read_stanzas()):
            return ifupdown.connection_change(connection, read_text(ifupdown.MAIN_FILE))
    return iproute.connection_change(connection)


def prepare_change(change: Change) -> dict[Path, str]:
    """Write the files that a trial needs, and return the files that a commit would replace.

    Raises:
        OSError: A file cannot be written. No trial file remains.
    """
    originals = {path: read_text(path) for path in change.kept if path.exists()}
    try:
        _write_files(change.edited | change.trial)
    except OSError:
        _delete_files(change.trial)
        raise
    return originals


def apply_change(change: Change) -> None:
    """Run the `begin` commands of a prepared change. A reboot reverts the change.

    Raises:
        NetworkChangeError: A command has failed. Call `roll_back_change` to revert the rest.
    """
    _run_commands(change.begin)


def roll_back_change(change: Change, originals: Mapping[Path, str]) -> list[str]:
    """Revert a change, even a committed one, and return an error for each file that stays changed.

    `originals` is the result of `prepare_change`. Commands can fail because the change was applied
    only in part, so their failures are ignored. The caller must check the resulting state.
    """
    _try_commands(change.stop)
    errors = []
    for path in (*change.trial, *change.kept):
        try:
            if path not in originals:
                _delete_files([path])
            elif read_text(path) != originals[path]:
                _write_files({path: originals[path]})
        except OSError as error:
            errors.append(f"{path} ({error.strerror})")
    _try_commands(change.undo)
    return errors


def commit_change(change: Change) -> None:
    """Make a trial change persistent across reboots.

    The persistent files are written, the trial files are deleted, and the `keep` commands run.

    Raises:
        NetworkChangeError: A command has failed.
        OSError: A file cannot be written.
    """
    _write_files(change.kept)
    _delete_files(change.trial)
    _run_commands(change.keep)


class MachineNetworks:
    """Lists, creates and removes the real bridges of this machine."""

    def observe(self) -> tuple[HostNetwork, ...]:
        """Return the non-internal bridges, which are networks of the pool, with their addresses."""
        return with_addresses(host_bridges())

    def connect(self, request: ConnectNetwork) -> None:
        """Create a bridge and its uplink persistently, unless they are already connected.

        The call blocks until the uplink has joined the bridge. An existing internal bridge becomes
        an ordinary one, and is not deleted after a failure.

        Raises:
            PifConfigurationError: An interface is unsuitable, or the change failed and was
                reverted.
            InvalidValue: A name is not safe to use in commands and configuration files.
        """
        connection, bridge = parse_connection(request), INTERFACES / request.bridge
        if _is_connected(connection):
            return
        state = _read_state_for(request)
        if why := _unsuitable_reason(connection, state):
            raise PifConfigurationError(request.bridge, why)
        change, had_bridge = plan_connection(connection), bridge.exists()
        try:
            _write_files(change.kept | change.edited)
            _run_commands(change.begin)
            _wait_until_connected(connection)
            # The bridge may have been an internal one until now.
            _run_commands([(*iproute.SET, request.bridge, "group", "default")])
            _preserve_entries(_parent_entries(connection, state))
        except (NetworkChangeError, OSError) as error:
            spared = {(*iproute.DELETE, request.bridge)} if had_bridge else set()
            _remove_connection(connection, change, spared=spared, state=state)
            raise PifConfigurationError(request.bridge, str(error)) from error

    def disconnect(self, request: ConnectNetwork) -> None:
        """Remove a bridge, its uplink and their persistent configuration, if they exist.

        An interface that has the uplink's name, but that the host uses otherwise, is not removed.

        Raises:
            PifConfigurationError: The bridge still exists afterwards.
            InvalidValue: A name is not safe to use in commands and configuration files.
        """
        connection, state = parse_connection(request), _read_state_for(request)
        is_foreign = not _is_connected(connection) and _current_use(connection.port, state)
        spared = {(*iproute.DELETE, connection.port)} if is_foreign else set()
        _remove_connection(connection, plan_connection(connection), spared=spared, state=state)
        if (INTERFACES / request.bridge).exists():
            raise PifConfigurationError(request.bridge, "the bridge cannot be removed")


def _read_state_for(request: ConnectNetwork) -> list[Entry]:
    try:
        return read_state()
    except NetworkChangeError as error:
        raise PifConfigurationError(request.bridge, str(error)) from error


def _unsuitable_reason(connection: Connection, state: Sequence[Entry]) -> str:
    """Return why an uplink cannot be created, or "" if it can.

    Its interfaces must exist, and it must not take over an interface that the host uses.
    """
    for name in connection.members or (connection.device,):
        if not (INTERFACES / name).exists():
            return f"there is no interface {name}"
    # A VLAN on a bridge's port takes the tagged frames away from the same VLAN on the bridge.
    master = (INTERFACES / connection.device / "master").resolve().name
    same_vlans = [
        link["ifname"]
        for link in json_output("ip", "--json", "--details", "link", "show", "type", "vlan")
        if link.get("link") in {master, connection.device}
        and link["linkinfo"]["info_data"]["id"] == connection.tag
    ]
    names = (*connection.members, connection.port, *same_vlans)
    return next(filter(None, (_current_use(name, state) for name in names)), "")


def assert_unused(name: str) -> None:
    """Raise OSError if the host uses an interface for anything but VLANs."""
    try:
        why = _current_use(name, read_state(), may_carry=True)
    except NetworkChangeError as error:
        why = str(error)
    if why:
        raise OSError(why)


def _current_use(name: str, state: Sequence[Entry], *, may_carry: bool = False) -> str:
    """Return how the host uses an interface, or "" if it is unused or does not exist."""
    if (INTERFACES / name / "master").exists():
        return f"{name} belongs to {(INTERFACES / name / 'master').resolve().name}"
    if not may_carry and (upper := next((INTERFACES / name).glob("upper_*"), None)):
        return f"{name} carries {upper.name.removeprefix('upper_')}"
    # Any idle interface can get a route from a router advertisement.
    used = [x for x in state if x.uses(name) and (x.kind == "address" or not x.is_dynamic)]
    return f"{name} has {describe_entries(used)}, which would be lost" if used else ""


def _preserve_entries(entries: Sequence[Entry]) -> None:
    """Restore entries that a network manager has removed, or raise NetworkChangeError."""
    if entries and (lost := await_state(entries, restorable=entries)):
        raise NetworkChangeError(f"the host has lost {describe_entries(lost)}")


def parse_connection(request: ConnectNetwork) -> Connection:
    """Validate a `ConnectNetwork` request, and convert it to a `Connection`.

    Raises:
        InvalidValue: A name is not safe to use in commands and configuration files.
    """
    return Connection(
        bridge=validate(request.bridge, is_interface_name, "bridge"),
        mtu=request.mtu,
        device=validate(request.device, is_interface_name, "device"),
        tag=request.vlan,
        members=tuple(validate(name, is_interface_name, "device") for name in request.members),
        mode=request.mode,
    )


def _is_connected(connection: Connection) -> bool:
    return (INTERFACES / connection.bridge / "brif" / connection.port).exists()


def _wait_until_connected(connection: Connection) -> None:
    """Poll until the port has joined the bridge, as network managers work asynchronously.

    Raises:
        NetworkChangeError: The port has not joined within CONNECT_TIMEOUT_S.
    """
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    while not _is_connected(connection):
        if time.monotonic() > deadline:
            text = (
                f"{connection.port} has not joined {connection.bridge} after "
                f"{CONNECT_TIMEOUT_S:.0f} s"
            )
            raise NetworkChangeError(text)
        time.sleep(POLL_INTERVAL_S)


def _remove_connection(
    connection: Connection, change: Change, *, spared: Collection[Command], state: Sequence[Entry]
) -> None:
    """Delete a connection's persistent files, and try its undo commands except for `spared`.

    Raises:
        PifConfigurationError: The parent of a VLAN has lost an entry that it has in `state`.
    """
    _delete_files(change.kept)
    _try_commands(command for command in change.undo if command not in spared)
    try:
        _preserve_entries(_parent_entries(connection, state))
    except NetworkChangeError as error:
        raise PifConfigurationError(connection.bridge, str(error)) from error


def _parent_entries(connection: Connection, state: Sequence[Entry]) -> list[Entry]:
    """Return the entries of a VLAN's parent, which a network manager may reconfigure."""
    return [] if connection.members else [x for x in state if x.uses(connection.device)]


def json_output(*command: str) -> list[dict[str, Any]]:
    """Run a command, and return its JSON output as a list of objects, or [] on a failure."""
    output = _output(*command)
    found = json.loads(output) if output.strip() else []
    return found if isinstance(found, list) else [found]


def _networkd_files(name: str) -> list[Path]:
    """Return an interface's systemd-networkd file and its drop-ins, or [] if it has none."""
    if shutil.which("networkctl") is None:
        return []
    found = json_output("networkctl", "--json=short", "status", name)
    file = Path(found[0].get("NetworkFile") or "/") if found else Path("/")
    if not file.is_file():
        return []
    drop_ins = {
        each.name: each
        for directory in reversed(_NETWORKD_DIRECTORIES)
        for each in Path(directory).glob(f"{file.name}.d/*.conf")
    }
    return [file, *(drop_ins[each] for each in sorted(drop_ins))]


def _network_manager_profile(name: str) -> str:
    """Return the text of an interface's NetworkManager profile, or "" if it is unmanaged."""
    if shutil.which("nmcli") is None:
        return ""
    found = _output("nmcli", "--get-values", "GENERAL.CON-UUID", "device", "show", name).strip()
    listed = _output("nmcli", "--terse", "--fields", "UUID,FILENAME", "connection", "show")
    for line in listed.splitlines():
        uuid, _, file = line.partition(":")
        if found and uuid == found:
            text = Path(file.replace("\\:", ":")).read_text()
            return "" if "external=true" in text else text
    return ""


def _write_files(files: dict[Path, str]) -> None:
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        # systemd-networkd reads its files as an unprivileged user, whereas NetworkManager ignores
        # files that anyone but the owner can access.
        is_secret = path.parent in {
            network_manager.TRIAL_DIRECTORY,
            network_manager.PERSISTENT_DIRECTORY,
        }
        mode = stat.S_IMODE(path.stat().st_mode) if path.exists() else 0o644
        content = text.encode("utf-8", "surrogateescape")
        write_atomically(path, content, mode=_OWNER_ONLY if is_secret else mode)


def _delete_files(paths: Iterable[Path]) -> None:
    for path in paths:
        remove_durably(path)


def _try_commands(commands: Iterable[Command]) -> None:
    for command in commands:
        run_program(command, timeout_s=COMMAND_TIMEOUT_S, errors="replace")


def _run_commands(commands: Iterable[Command]) -> None:
    for command in commands:
        result = run_program(command, timeout_s=COMMAND_TIMEOUT_S, errors="replace")
        if result.returncode:
            why = " ".join((result.stderr or result.stdout).split())
            raise NetworkChangeError(f"`{' '.join(command)}` has failed: {why}")


def _output(*command: str) -> str:
    # In the C locale, or in one that is not installed, nmcli prints "?" for non-ASCII characters.
    environment = {**os.environ, "LC_ALL": "C.UTF-8"}
    return program_output(command, timeout_s=COMMAND_TIMEOUT_S, env=environment)
