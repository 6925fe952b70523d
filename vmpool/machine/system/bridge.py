"""Moves the machine's management interface into a bridge, with automatic rollback.

A configuration that cannot be converted is refused before anything changes. Otherwise the new
configuration is tried from temporary files, so that a reboot undoes it. It becomes persistent only
if the machine still has every address, route and routing rule, and its routers still respond. The
bridge must get its entries from the network manager alone, because the next boot has no other
source. The change runs in a separate process, which survives the loss of the administrator's
connection.
"""

import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from host_agent.core.networks.change import NetworkChangeError
from host_agent.core.networks.ip_state import Entry, describe_entries, gateways
from host_agent.core.networks.references import check_firewall, has_firewall_hook
from host_agent.shell.networks.interfaces import (
    COMMAND_TIMEOUT_S,
    apply_change,
    commit_change,
    find_interface_by_address,
    json_output,
    plan_bridge,
    prepare_change,
    read_interface,
    roll_back_change,
)
from host_agent.shell.networks.ip_state import await_state, read_state, restore_state
from shared.limits.names import is_interface_name
from shared.process.own_python import PYTHON_COMMAND
from shared.process.programs import program_output, run_program
from shared.xenapi.errors import XenApiError
from vmpool.machine.config.plan import DeployError

# Bridges with the same name on all hosts form one network of the pool.
DEFAULT_BRIDGE: Final = "br0"
INTERFACES: Final = Path("/sys/class/net")
ETHERNET: Final = "1"
CONNECTIVITY_TIMEOUT_S: Final = 30.0
LOOKUP_TIMEOUT_S: Final = 3.0
NEIGHBOURS_MAX: Final = 8
# Covers the whole change, even if its commands fail one after another.
CHANGE_TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.2
DISCARD_PORT: Final = 9
RESOLVED_STATES: Final = ("REACHABLE", "STALE", "DELAY", "PROBE", "PERMANENT")
FIREWALL_COMMANDS: Final = (
    ("nft", "--stateless", "list", "ruleset"),
    ("iptables-legacy-save",),
    ("ip6tables-legacy-save",),
)


def bridgeable_interface(address: str) -> str:
    """Return the name of the interface that has this IP address, if it can join a new bridge.

    The result is "" if it cannot, or if no interface has the address.
    """
    name = find_interface_by_address(address)
    return name if name and not why_not_bridgeable(name) else ""


def why_not_bridgeable(name: str, interfaces: Path = INTERFACES) -> str:
    """Return why an interface cannot become the port of a bridge, or "" if it can."""
    directory = interfaces / name
    if not directory.exists():
        return "there is no such interface"
    if (directory / "bridge").exists():
        return "it is a bridge"
    if (directory / "master").exists():
        return f"it belongs to {(directory / 'master').resolve().name}"
    if (directory / "wireless").exists():
        return "it is wireless, and an access point does not accept the frames of guests"
    is_ethernet = (directory / "type").read_text().strip() == ETHERNET
    return "" if is_ethernet else "it is not an Ethernet interface"


def make_bridge(interface: str, bridge: str = DEFAULT_BRIDGE) -> str:
    """Move an interface and its addresses into a new bridge, in a separate process.

    Returns:
        A warning for the user, or "".

    Raises:
        DeployError: the change is not possible, or the machine was unreachable and it was rolled
            back.
    """
    if why := why_not_bridgeable(interface):
        raise DeployError(f"{interface} cannot become a bridge: {why}")
    if (INTERFACES / bridge).exists():
        raise DeployError(f"{bridge} exists: choose another name")
    argv = [*PYTHON_COMMAND, "-m", __name__, interface, bridge]
    done = run_program(argv, timeout_s=CHANGE_TIMEOUT_S, start_new_session=True)
    if done.returncode:
        raise DeployError(
            done.stderr.strip().splitlines()[-1]
            if done.stderr
            else "the bridge could not be created"
        )
    return done.stdout.strip()


def try_bridge(name: str, bridge: str) -> str:
    """Create a bridge on the interface `name`, and keep it if the machine stays reachable.

    Returns:
        A warning for the user, or "".

    Raises:
        DeployError: the change was refused, or it failed and a rollback was attempted.
    """
    if not is_interface_name(bridge):
        raise DeployError(f"{bridge!r} is not a valid bridge name")
    try:
        before = read_state()
        change = plan_bridge(read_interface(name), bridge, before)
        if not any(has_firewall_hook(text) for text in change.trial.values()):
            _check_firewalls(name, bridge)
        neighbours = _responding_neighbours(name, before)
        originals = prepare_change(change)
    except (NetworkChangeError, OSError) as error:
        raise DeployError(f"{name} was not changed: {error}") from error
    try:
        apply_change(change)
        _check_state(before, name, bridge)
        _check_neighbours(bridge, neighbours)
        _check_firewalls(name, bridge)
        commit_change(change)
        if change.keep:
            _check_state(before, name, bridge)
    except (NetworkChangeError, OSError) as error:
        failed = roll_back_change(change, originals)
        if lost := restore_state(before):
            failed.append(describe_entries(lost))
        exceptions = f", except for {', '.join(failed)}" if failed else ""
        raise DeployError(f"{error}. The change to {name} was rolled back{exceptions}") from error
    return change.warning


def _check_state(before: Sequence[Entry], name: str, bridge: str) -> None:
    """Wait until all entries exist again, with the bridge in place of the interface `name`.

    Other interfaces, such as VLANs, lose routes while the link is down. Their configuration is
    unchanged, so their entries are restored directly.

    Raises:
        NetworkChangeError: an entry is lost.
    """
    expected = [entry.on_bridge(name, bridge) for entry in before]
    others = [entry for entry in before if " dev " in entry.text and not entry.uses(name)]
    if lost := await_state(expected, restorable=others):
        raise NetworkChangeError(
            f"the network configuration did not provide {describe_entries(lost)}. If a command "
            f"or a service has added an entry, move it to the configuration of {name} or delete it"
        )


def _check_firewalls(name: str, bridge: str) -> None:
    for command in FIREWALL_COMMANDS:
        check_firewall(program_output(command, timeout_s=COMMAND_TIMEOUT_S), name, bridge)


def _check_neighbours(bridge: str, groups: Sequence[Sequence[str]]) -> None:
    """Wait until one neighbour of each group responds.

    Raises:
        NetworkChangeError: that takes longer than CONNECTIVITY_TIMEOUT_S.
    """
    deadline = time.monotonic() + CONNECTIVITY_TIMEOUT_S
    for group in groups:
        while not any(neighbour_responds(each, bridge) for each in group):
            if time.monotonic() > deadline:
                raise NetworkChangeError(
                    f"no neighbour responded on {bridge} at {', '.join(group)} within "
                    f"{CONNECTIVITY_TIMEOUT_S:.0f} s"
                )
            time.sleep(POLL_INTERVAL_S)


def _responding_neighbours(name: str, state: Sequence[Entry]) -> list[list[str]]:
    """Return a group for each responding router, or else one group of responding neighbours."""
    routers = gateways(state, name)[:NEIGHBOURS_MAX]
    if groups := [[each] for each in routers if neighbour_responds(each, name)]:
        return groups
    known = json_output("ip", "--json", "neighbour", "show", "dev", name)
    others = [each["dst"] for each in known if each["dst"] not in routers]
    group = [each for each in others[:NEIGHBOURS_MAX] if neighbour_responds(each, name)]
    return [group] if group else []


def neighbour_responds(address: str, interface: str) -> bool:
    """Return whether a neighbour responds to ARP or NDP, which firewalls do not block.

    The kernel's neighbour entry is deleted first unless it is static, and an empty UDP datagram
    triggers a new lookup. The wait is limited to LOOKUP_TIMEOUT_S.
    """
    flush = ("ip", "neighbour", "flush", "to", address, "dev", interface)
    run_program(flush, timeout_s=COMMAND_TIMEOUT_S)
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        deadline = time.monotonic() + LOOKUP_TIMEOUT_S
        try:
            probe.sendto(b"", (address, DISCARD_PORT))
        except OSError:
            return False
        while time.monotonic() < deadline:
            found = json_output("ip", "--json", "neighbour", "show", address, "dev", interface)
            if any(
                "lladdr" in each and set(each["state"]) & set(RESOLVED_STATES) for each in found
            ):
                return True
            time.sleep(POLL_INTERVAL_S)
    return False


def main() -> None:
    """Move the interface in `argv[1]` into the new bridge `argv[2]`, with rollback on failure.

    This is the subprocess of `make_bridge`, and survives the loss of the terminal. It prints any
    warning, or exits with the error message.
    """
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    # The caller kills this process after Ctrl-C or a timeout, which must not interrupt the change.
    if worker := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]))
    try:
        print(try_bridge(sys.argv[1], sys.argv[2]))
    except (DeployError, NetworkChangeError, XenApiError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
