"""Loads the frame filter into the kernel, and applies the settings that it needs on interfaces."""

import hashlib
import json
import re
import secrets
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from host_agent.core.networks.frame_rules import LOCK_TABLE, TABLES
from host_agent.core.networks.links import Link, Links, parse_links, tap_group
from shared.limits.names import is_interface_name
from shared.process.programs import UnfinishedProgram, program_output, run_for_error, run_program

COMMAND_TIMEOUT_S: Final = 10.0
# For a test of its features, the kernel loads a dozen modules while the machine boots.
KERNEL_TEST_TIMEOUT_S: Final = 60.0
STATUS_FILE: Final = "frame_filter_status.json"
_ALL_TABLES: Final = (*TABLES, LOCK_TABLE)
# Without counters, and without the addresses that the kernel has learned.
_LIST: Final = ("nft", "--stateless", "--terse", "list table")
_INTERFACES: Final = Path("/sys/class/net")
_VERDICT: Final = re.compile(r"\s(accept|drop|goto|jump|return)\b")
_TRACKING: Final = re.compile(r"\b(ct|conntrack|masquerade|[sd]nat)\b", re.IGNORECASE)
_SYSCTL: Final = Path("/proc/sys/net")


class FilterStatus(Struct, frozen=True, kw_only=True):
    """The status of the frame filter, which the agent writes to a file for `vmpool doctor`.

    Attributes:
        digest: A hash of the rules as the kernel lists them.
        error: The reason why the rules could not be loaded, or "".
        protects_pool: False while only the host's own addresses are protected.
    """

    digest: str = ""
    error: str = ""
    protects_pool: bool = False


def read_status(data_dir: Path) -> FilterStatus | None:
    """Return the frame filter's status file, or None if it is missing or corrupt."""
    try:
        return msgspec.json.decode((data_dir / STATUS_FILE).read_bytes(), type=FilterStatus)
    except OSError, msgspec.DecodeError:
        return None


def read_links(taps: Collection[str]) -> Links:
    """Return a snapshot of the host's network interfaces and their addresses, from `ip address`.

    `taps` names the guests' interfaces that cannot be recognized by the prefix of their names.

    Raises:
        OSError: `ip` has failed.
    """
    result = run_program(
        ("ip", "-json", "-details", "address", "show"), timeout_s=COMMAND_TIMEOUT_S
    )
    if result.returncode:
        raise OSError(f"cannot list the network interfaces: {result.stderr.strip()}")
    return parse_links(json.loads(result.stdout), taps)


def routed_interfaces() -> set[str]:
    """Return the names of the interfaces with an IPv4 route, other than a link-local one.

    Only the main routing table is read.
    """
    lines = Path("/proc/self/net/route").read_text(errors="replace").splitlines()[1:]
    # 169.254.0.0, in the host's byte order.
    return {line.split()[0] for line in lines if line.split()[1] not in {"0000FEA9", "A9FE0000"}}


def load_rules(script: str) -> str:
    """Run an nftables script, and return why that failed, or "" on success."""
    return run_for_error(("nft", "-f", "-"), timeout_s=COMMAND_TIMEOUT_S, input=script)


def list_table(table: str) -> str:
    """Return the sets, chains and rules of a table in the kernel, or "" if it is missing."""
    return program_output((*_LIST, table), timeout_s=COMMAND_TIMEOUT_S)


def loaded_digest(tables: Iterable[str] = _ALL_TABLES) -> str:
    """Return a digest of the filter's tables in the kernel, or "" if one is missing."""
    listed = list(map(list_table, tables))
    return hashlib.sha256("".join(listed).encode()).hexdigest() if all(listed) else ""


def are_rules_altered(script: str) -> bool:
    """Return whether the kernel certainly has other rules than those of the loaded `script`.

    A digest cannot tell, because the listing also changes when an interface disappears.
    """
    listed = [run_program((*_LIST, table), timeout_s=COMMAND_TIMEOUT_S) for table in _ALL_TABLES]
    if any(isinstance(x, UnfinishedProgram) for x in listed):
        return False
    return differs("".join(x.stdout for x in listed), script)


def differs(listing: str, script: str) -> bool:
    """Return whether a listing has other verdicts than the script that has loaded its tables."""
    return sorted(_VERDICT.findall(listing)) != sorted(_VERDICT.findall(script))


def tracks_bridged_traffic() -> bool:
    """Return whether the rules of another program make the kernel track bridged packets."""
    calls = _SYSCTL.glob("bridge/bridge-nf-call-ip*tables")
    families = ("bridge", *("ip", "ip6", "inet") * any(x.read_text().strip() == "1" for x in calls))
    listed = program_output(("nft", "list tables"), timeout_s=COMMAND_TIMEOUT_S)
    tables = (x for x in re.findall(r"^table (\w+ \S+)$", listed, re.M) if " vmpool_" not in x)
    return any(_TRACKING.search(list_table(x)) for x in tables if x.split()[0] in families)


def stop_link_local_learning(bridges: Iterable[Link]) -> None:
    """Keep bridges from learning source addresses from LLDP frames, which bypass nftables."""
    for bridge in bridges:
        _change_setting(_INTERFACES / bridge.name / "bridge/no_linklocal_learn", "0", "1")


def restrict_arp_replies(name: str) -> None:
    """Make an interface reply to ARP requests only for its own addresses (`arp_ignore`)."""
    _change_setting(_SYSCTL / f"ipv4/conf/{name}/arp_ignore", "0", "1")


def ignore_router_advertisements(name: str) -> None:
    """Disable router advertisements and IPv6 address generation on an interface."""
    for enabled in ("1", "2"):
        _change_setting(_SYSCTL / f"ipv6/conf/{name}/accept_ra", enabled, "0")
    _change_setting(_SYSCTL / f"ipv6/conf/{name}/addr_gen_mode", "0", "1")


def remove_automatic_addresses(bridge: Link) -> None:
    """Remove the IPv6 addresses that a bridge has acquired through autoconfiguration."""
    commands = [
        f"address delete {address} dev {bridge.name}"
        for address in bridge.automatic
        if address.version == 6
    ]
    if commands and is_interface_name(bridge.name):
        run_program(
            ("ip", "-6", "-force", "-batch", "-"),
            timeout_s=COMMAND_TIMEOUT_S,
            input="\n".join(commands),
        )


def remove_advertised_routes(bridge: Link) -> None:
    """Delete a bridge's IPv6 routes that router advertisements or the kernel have added."""
    for protocol in ("ra", "kernel"):
        command = ("ip", "-6", "route", "flush", "dev", bridge.name, "protocol", protocol)
        run_program(command, timeout_s=COMMAND_TIMEOUT_S)


def isolate_tap(tap: Link) -> None:
    """Disable IPv6 on a tap device, and stop it from answering ARP requests for the host.

    A bridge port needs no addresses.
    """
    disable_ipv6(tap.name)
    restrict_arp_replies(tap.name)


def disable_ipv6(name: str) -> None:
    """Keep an interface from getting any IPv6 address."""
    _change_setting(_SYSCTL / f"ipv6/conf/{name}/disable_ipv6", "0", "1")


def replace_mac(tap: Link) -> None:
    """Give the host's end of a tap device a random MAC address.

    libvirt derives that address from the VIF's, which a user chooses. A bridge delivers frames for
    the address of any of its ports to the host, so they would not reach the address's real owner.
    """
    mac = (b"\xfe" + secrets.token_bytes(5)).hex(":")
    run_program(("ip", "link", "set", "dev", tap.name, "address", mac), timeout_s=COMMAND_TIMEOUT_S)


def prepare_tap_move(tap: str, bridge: str) -> None:
    """Invalidate a tap device's filter rules before the device is moved to `bridge`.

    This sets the device's interface group (see `tap_group`). It has no effect if the device is not
    a bridge port.

    Raises:
        OSError: The group cannot be set.
    """
    if is_interface_name(tap) and (_INTERFACES / tap / "brport").exists():
        # Use netlink, because /sys is read-only in a container.
        argv = ("ip", "link", "set", "dev", tap, "group", str(tap_group(bridge)))
        if error := run_for_error(argv, timeout_s=COMMAND_TIMEOUT_S):
            raise OSError(f"cannot set the interface group of {tap}: {error}")


def _change_setting(setting: Path, old: str, new: str) -> None:
    """Write `new` to a sysfs or sysctl setting, but only if its value is `old`."""
    # The interface may be gone, and a kernel without IPv6 lacks some settings.
    with suppress(OSError):
        if setting.read_text().strip() == old:
            setting.write_text(new)
