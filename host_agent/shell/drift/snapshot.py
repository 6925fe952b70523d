"""Reads the desired and the actual state of the host. Everything here blocks, and changes nothing.

A `Snapshot` reads each source at most once, and only if a check needs it. The `Cache` lets it skip
the status files and firewall rules that have not changed.
"""

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final
from xml.etree.ElementTree import ParseError

import msgspec

from host_agent.core.networks.desired_state import (
    Guest,
    Nic,
    VirtualNetwork,
    parse_guest,
    parse_network,
)
from host_agent.core.networks.libvirt_rules import lock_rules, parse_chains
from host_agent.shell.networks.bindings import DOMAIN_DIRECTORY
from host_agent.shell.networks.netlink import nftables_generation
from shared.process.programs import run_program
from shared.protocol.requests.drift import PoolBridges

NETWORK_DIRECTORY: Final = Path("/run/libvirt/network")
BRIDGES_FILE: Final = "pool_bridges.json"
COMMAND_TIMEOUT_S: Final = 10.0
READ_ERRORS: Final = (OSError, ValueError, ParseError, msgspec.DecodeError)


@dataclass(slots=True)
class Cache:
    """The data that outlasts a snapshot.

    Attributes:
        guests: By the path, inode and modification time of the status file.
        listings: By command, the generation of nftables and the command's output.
        locks: By `Nic.binding`, the complete rules of the VIF lock as they were first seen.
        ports: By `Nic.port`, the restrictions of the bridge port as they were last seen.
    """

    guests: dict[tuple[str, int, int], Guest | None] = field(default_factory=dict)
    listings: dict[tuple[str, ...], tuple[bytes, str]] = field(default_factory=dict)
    locks: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    ports: dict[str, list[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Bridge:
    """A bridge with the connected NICs of the pool's guests, and the UUIDs of their VMs."""

    name: str
    nics: list[Nic] = field(default_factory=list)
    vms: list[str] = field(default_factory=list)

    @property
    def network(self) -> str:
        """The libvirt network through which guests use the bridge, or ""."""
        return max(nic.network for nic in self.nics)

    @property
    def mtu(self) -> int:
        """The largest MTU of the guests, or 0 if it is unknown."""
        return max(nic.mtu for nic in self.nics)


@dataclass(kw_only=True)
class Snapshot:
    """The state of the host at about one moment. Its methods can raise the READ_ERRORS.

    Attributes:
        degraded_bridges: The bridges that have a host condition.
        frame_filter_error: The reason why the frame filter could not be loaded, or "".
        has_migration_firewall: The agent restricts the migration ports.
        unreadable: By domain name, why its status file cannot be read. `guests` fills this in.
    """

    cache: Cache = field(default_factory=Cache)
    pool_bridges: PoolBridges = field(default_factory=PoolBridges)
    degraded_bridges: frozenset[str] = frozenset()
    frame_filter_error: str = ""
    has_migration_firewall: bool = False
    unreadable: dict[str, str] = field(default_factory=dict)
    _outputs: dict[tuple[str, ...], str | OSError] = field(default_factory=dict)

    @cached_property
    def guests(self) -> list[Guest]:
        """The pool's guests. A stale status file could name the tap device of another guest."""
        known, found = self.cache.guests, {}
        for name in sorted(os.listdir(DOMAIN_DIRECTORY)) if DOMAIN_DIRECTORY.exists() else ():
            if name.endswith(".xml"):
                try:
                    path = DOMAIN_DIRECTORY / name
                    stat = path.stat()
                    key = name, stat.st_ino, stat.st_mtime_ns
                    found[key] = (
                        known[key] if key in known else parse_guest(path.read_text("utf-8"))
                    )
                except FileNotFoundError:
                    pass  # The domain has stopped.
                except READ_ERRORS as error:
                    self.unreadable[name.removesuffix(".xml")] = str(error)
        self.cache.guests = found
        guests = [x for x in found.values() if x and os.access(f"/proc/{x.pid}", os.F_OK)]
        for binding in {*self.cache.locks} - {nic.binding for x in guests for nic in x.nics}:
            self.cache.locks.pop(binding, None)
        for port in {*self.cache.ports} - {nic.port for x in guests for nic in x.nics}:
            if not self.unreadable:
                self.cache.ports.pop(port, None)
        return guests

    @cached_property
    def bridges(self) -> list[Bridge]:
        """The bridges to which the pool's guests are meant to be connected."""
        found: dict[str, Bridge] = {}
        for guest in self.guests:
            for nic in (x for x in guest.nics if not x.is_cut):
                bridge = found.setdefault(nic.bridge, Bridge(nic.bridge))
                bridge.nics.append(nic)
                bridge.vms.append(guest.uuid)
        return [*found.values()]

    @cached_property
    def links(self) -> dict[str, dict[str, Any]]:
        """The interfaces as `ip` prints them, by name."""
        printed = msgspec.json.decode(self._output("ip", "-json", "-details", "address", "show"))
        return {link["ifname"]: link for link in printed if "ifname" in link}

    def has_own_vlans(self, nic: Nic) -> bool:
        """Return whether a NIC's port is in other VLANs than a new port of its bridge would be."""
        bridge = self.links[nic.bridge].get("linkinfo", {}).get("info_data", {})
        if not bridge.get("vlan_filtering"):
            return False
        default = [{"vlan": bridge.get("vlan_default_pvid"), "flags": ["PVID", "Egress Untagged"]}]
        return self._vlans.get(nic.tap) != default

    @cached_property
    def _vlans(self) -> dict[str, object]:
        printed = msgspec.json.decode(self._output("bridge", "-json", "-compressvlans", "vlan"))
        return {port["ifname"]: port.get("vlans") for port in printed}

    def network(self, name: str) -> VirtualNetwork | None:
        """Return the libvirt network with this name, or None if no such network is active."""
        try:
            return parse_network((NETWORK_DIRECTORY / f"{name}.xml").read_text("utf-8"))
        except FileNotFoundError:
            return None

    def is_locked(self, nic: Nic) -> bool:
        """Return whether the rules of a NIC's VIF lock are complete and unchanged."""
        rules = lock_rules(self.chains, nic.tap)
        if not rules:
            return False
        known = self.cache.locks.setdefault(nic.binding, rules)
        # libvirt may order the rules of one priority differently when it rebuilds them.
        return all(sorted(rules[x]) == sorted(known.get(x, ())) for x in rules)

    @cached_property
    def chains(self) -> Mapping[str, list[str]]:
        """The rules of each ebtables chain in the table that libvirt uses."""
        # `ebtables -L` would commit a transaction, and so invalidate the cache.
        return parse_chains(self.firewall("ebtables-save"))

    def firewall(self, *command: str) -> str:
        """Return the output of a command that lists firewall rules."""
        known, listing = self.cache.listings.get(command, (b"", ""))
        if not known or known != self._generation:
            known = self._generation if uses_nftables(command[0]) else b""
            listing = self._output(*command)
            self.cache.listings[command] = known, listing
        return listing

    @cached_property
    def _generation(self) -> bytes:
        return nftables_generation()

    def _output(self, *command: str) -> str:
        """Run a command once, even if it fails, so that a hanging one delays a round only once."""
        if command not in self._outputs:
            done = run_program(command, timeout_s=COMMAND_TIMEOUT_S, errors="replace")
            error = OSError(f"{command[0]} has failed: {done.stderr.strip()}")
            self._outputs[command] = error if done.returncode else done.stdout
        if isinstance(output := self._outputs[command], OSError):
            raise output
        return output


def process_uuid(domain: str) -> str:
    """Return the UUID in the command line of a domain's QEMU process, or "" if it has none."""
    with suppress(OSError, ValueError):
        pid = int((DOMAIN_DIRECTORY / f"{domain}.pid").read_bytes())
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        return words[words.index(b"-uuid") + 1].decode()
    return ""


def uses_nftables(tool: str) -> bool:
    """Return whether a firewall tool is not a legacy variant, which has no transactions."""
    return "nft" in Path(shutil.which(tool) or "/").resolve().name


def read_pool_bridges(data_directory: Path) -> PoolBridges:
    """Return the pool's bridges as the agent has stored them for `vmpool doctor`, or none."""
    try:
        return msgspec.json.decode((data_directory / BRIDGES_FILE).read_bytes(), type=PoolBridges)
    except OSError, msgspec.DecodeError:
        return PoolBridges()
