"""Keeps the rules of security groups in the kernel.

The frame filter supplies the interfaces and their owners. The rules stay when the agent exits, and
the state is stored, so that they are loaded after a boot before any guest starts. A host without
filtered NICs has no table.

The host raises the size of the table of connections above the sum of all limits, plus 262,144
entries for itself. It deletes the entries of a NIC that has left.

In a migration, the source reads the guest's entries once the hand-over is certain, and the leader
relays them if that host was the migration's source. Nothing waits for this. Until they arrive, the
destination drops replies, which TCP repeats. Debian 12's `conntrack` program writes wrong marks, so
the agent uses netlink.

See docs/design/access-control.md#security-groups.
"""

import asyncio
import json
import struct
from collections.abc import Mapping
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec
import structlog

from host_agent.core.networks.filter_state import Tap
from host_agent.core.networks.group_rules import (
    GROUP_TABLE,
    NIC_NUMBERS,
    FilteredTap,
    GroupRuleset,
    render_groups,
    zone_of,
)
from host_agent.core.networks.group_state import GroupState, apply_policy
from host_agent.core.networks.links import TAP_PREFIX, Link, Links
from host_agent.shell.networks import conntrack, enforcement
from host_agent.shell.networks.netlink import nftables_generation
from host_agent.shell.networks.notifications import kernel_notifications, wait_for
from shared.network.security_rules import ALLOW_OUTGOING
from shared.process.files import write_atomically
from shared.process.programs import program_output, run_for_error
from shared.protocol.guest_networks import (
    COPIED_CONNECTIONS_MAX,
    AdoptConnections,
    Connection,
    FilterReading,
    GuestNic,
    PolicyResponse,
)

STATE_FILE: Final = "security_groups.json"
ENFORCE_INTERVAL_S: Final = 15.0
# The pause after each pass, which combines bursts of kernel events.
DEBOUNCE_DELAY_S: Final = 0.05
INTERFACES_TIMEOUT_S: Final = 10.0
# The entries of the kernel's table that no guest can take from the host.
HOST_CONNECTIONS: Final = 262_144

log = structlog.get_logger(__name__)


def can_filter() -> bool:
    """Return whether the kernel accepts the rules. Nothing stays loaded."""
    bridge, tap = (
        Link(name="b", index=1, kind="bridge"),
        Link(name="t", index=2, master="b", is_tap=True),
    )
    filtered = FilteredTap(link=tap, number=NIC_NUMBERS[0], mac=0, groups=[(ALLOW_OUTGOING,)])
    sample = GroupRuleset(
        links=Links([bridge, tap]),
        filtered=[filtered],
        open_taps=[],
        numbers=[filtered.number],
        connections_max=1,
    )
    script = render_groups(sample).replace(GROUP_TABLE, f"{GROUP_TABLE}_test")
    argv = ("nft", "--check", "-f", "-")
    error = run_for_error(argv, timeout_s=enforcement.KERNEL_TEST_TIMEOUT_S, input=script)
    return not error and conntrack.can_resize_table()


class GroupFilter:
    """The security groups of one host. Call `prepare` once, and then run `enforce`.

    Attributes:
        error: Why the last attempt to load the rules has failed, or "".
    """

    def __init__(self, directory: Path) -> None:
        self._file, self.error = directory / STATE_FILE, ""
        self.state, self._is_state_lost = GroupState(), False
        try:
            self.state = msgspec.json.decode(self._file.read_bytes(), type=GroupState)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as error:
            log.warning("security_groups.state_damaged", file=str(self._file), why=str(error))
            self._is_state_lost = True
        self._links, self._taps = Links(()), dict[int, Tap | None]()
        self._has_interfaces, self._due, self._lock = (
            asyncio.Event(),
            asyncio.Event(),
            asyncio.Lock(),
        )
        # The rules that were loaded last, and the transaction after which they were intact.
        self._script, self._generation = "", b""
        self._stored, self._has_lapsed, self._tracks_all = self.state, False, False
        self._limited: dict[int, int] | None = None

    async def prepare(self) -> None:
        """Close new tap devices, unless the rules of the previous agent are still loaded."""
        if self.state.nics and not await asyncio.to_thread(enforcement.list_table, GROUP_TABLE):
            await self._apply()

    def set_interfaces(self, links: Links, taps: Mapping[int, Tap | None]) -> None:
        """Take the host's interfaces, and the owner of each tap device by its index."""
        is_changed = (links.by_name, taps) != (self._links.by_name, self._taps)
        self._links, self._taps = links, dict(taps)
        if is_changed:
            self._due.set()
        self._has_interfaces.set()

    def take_lapse(self) -> bool:
        """Return whether another program has removed or changed the rules since the last call."""
        has_lapsed, self._has_lapsed = self._has_lapsed, False
        return has_lapsed

    async def set_policy(self, response: PolicyResponse) -> None:
        """Put a policy into force, and store it. Raise OSError if either fails."""
        if response.policy.nics or self.state.nics or self._is_state_lost:
            await wait_for(self._has_interfaces, INTERFACES_TIMEOUT_S)
            if not self._has_interfaces.is_set():
                raise OSError("libvirt has not listed the guests' interfaces")
        old, present = self.state, {tap.nic for tap in self._taps.values() if tap}
        self.state, was_lost = apply_policy(old, response, present), self._is_state_lost
        self._is_state_lost = False
        if self.state != old or self.error or was_lost:
            await self._apply()
            remaining = {x.number for x in self.state.nics}
            gone = {x.number for x in old.nics} - remaining
            await asyncio.to_thread(conntrack.delete_connections, gone, remaining=remaining)
        if self.state != self._stored or was_lost:
            await asyncio.to_thread(write_atomically, self._file, msgspec.json.encode(self.state))
            self._stored = self.state
        if self.error:
            raise OSError(self.error)

    async def enforce(self) -> None:
        """Follow the interfaces, and restore the rules after another program, until cancelled."""
        await self._has_interfaces.wait()
        with kernel_notifications(self._due.set):
            while True:
                self._due.clear()
                # Without the state, the previous agent's rules stay until a leader answers.
                if (self.state.nics or self.error) and not self._is_state_lost:
                    await self._apply()
                await asyncio.sleep(DEBOUNCE_DELAY_S)
                await wait_for(self._due, ENFORCE_INTERVAL_S)

    async def _apply(self) -> None:
        async with self._lock:
            try:
                error = await asyncio.to_thread(self._load, self._ruleset())
            except (OSError, ValueError) as failure:
                error = str(failure)
        if error and error != self.error:
            log.warning("security_groups.not_loaded", why=error)
        self.error = error

    def _ruleset(self) -> GroupRuleset:
        state, filtered, open_taps = self.state, list[FilteredTap](), list[Link]()
        nics = {x.nic: x for x in state.nics}
        for link in self._links.by_name.values():
            tap = self._taps.get(link.index)
            if tap and (nic := nics.get(tap.nic)):
                mac = int(nic.nic.mac.replace(":", ""), 16)
                groups = [state.groups[x] for x in nic.groups if x in state.groups]
                filtered.append(FilteredTap(link=link, number=nic.number, mac=mac, groups=groups))
            elif link.name.startswith(TAP_PREFIX) and (tap or not link.is_tap):
                open_taps.append(link)
        return GroupRuleset(
            links=self._links,
            filtered=filtered,
            open_taps=open_taps,
            numbers=[x.number for x in state.nics],
            connections_max=state.connections_max,
            tracks_all=self._tracks_all,
        )

    def _load(self, ruleset: GroupRuleset) -> str:
        """Load the rules unless the kernel has them, and return the error. This method blocks."""
        if not ruleset.numbers:
            self._script = ""
            return enforcement.load_rules(f"add table {GROUP_TABLE}\ndelete table {GROUP_TABLE}\n")
        generation, script = nftables_generation(), render_groups(ruleset)
        if (script, generation) == (self._script, self._generation) and not self.error:
            return self._make_room(ruleset)
        listing = enforcement.list_table(GROUP_TABLE)
        is_altered = bool(self._script) and enforcement.differs(listing, self._script)
        if is_altered or script != self._script:
            if error := enforcement.load_rules(render_groups(ruleset, listing)):
                return error
            self._has_lapsed |= is_altered
        self._script, self._generation = script, generation
        if (tracks_all := enforcement.tracks_bridged_traffic()) != self._tracks_all:
            self._tracks_all = tracks_all
            return self._load(replace(ruleset, tracks_all=tracks_all))
        return self._make_room(ruleset)

    def _make_room(self, ruleset: GroupRuleset) -> str:
        # The connections that a migration brings along are not counted.
        each = ruleset.connections_max + min(ruleset.connections_max, COPIED_CONNECTIONS_MAX)
        conntrack.ensure_table_size(HOST_CONNECTIONS + each * (len(ruleset.numbers) + 1))
        return ""

    # --- counters

    async def read(self, vm_uuid: str) -> dict[str, FilterReading]:
        """Return the groups in force and the dropped packets of a guest's NICs, by MAC address."""
        counters = await asyncio.to_thread(_read_counters)
        return {
            x.nic.mac: FilterReading(
                () if self.error else tuple(y for y in x.groups if y in self.state.groups),
                counters.get(f"dropped_{x.number}", 0),
            )
            for x in self.state.nics
            if x.nic.vm_uuid == vm_uuid
        }

    async def limited_nics(self) -> tuple[GuestNic, ...]:
        """Return the NICs that have reached their connection limit since the previous call."""
        counters = await asyncio.to_thread(_read_counters) if self.state.nics else {}
        counts = {x.number: counters.get(f"limited_{x.number}", 0) for x in self.state.nics}
        before, self._limited = counts if self._limited is None else self._limited, counts
        return tuple(x.nic for x in self.state.nics if counts[x.number] > before.get(x.number, 0))

    # --- migrations

    async def read_connections(self, vm_uuid: str) -> AdoptConnections:
        """Return the connections of a guest that has left."""
        nics = [x for x in self.state.nics if x.nic.vm_uuid == vm_uuid]
        most = min(self.state.connections_max, COPIED_CONNECTIONS_MAX)
        found = (y for x in nics for y in conntrack.read_connections(x.number, x.nic.mac))
        try:
            connections = await asyncio.to_thread(tuple, islice(found, most + 1))
        except OSError as error:
            return AdoptConnections(vm_uuid=vm_uuid, error=str(error))
        excess = f"it has more than {most} connections" if connections[most:] else ""
        return AdoptConnections(vm_uuid=vm_uuid, connections=connections[:most], error=excess)

    async def adopt_connections(self, request: AdoptConnections) -> str:
        """Record the connections of a guest that has arrived, and return the last error, if any."""
        bridges = {x.name: x for x in self._links.bridges}
        own = {
            str(y.ip) for x in self._links.by_name.values() for y in (*x.configured, *x.automatic)
        }
        places = {
            tap.nic.mac: (each.number, zone_of(bridges[each.link.master]))
            for each in self._ruleset().filtered
            if (tap := self._taps[each.link.index]) and tap.nic.vm_uuid == request.vm_uuid
            if each.link.master in bridges
        }

        def write(connection: Connection) -> str:
            if connection.mac not in places:
                return f"the host has no filtered interface {connection.mac}"
            number, zone = places[connection.mac]
            peer = connection.source if connection.is_incoming else connection.destination
            try:
                conntrack.write_connection(connection, number, 0 if peer in own else zone)
            except (OSError, ValueError, struct.error) as error:
                return str(error)
            return ""

        return await asyncio.to_thread(max, map(write, request.connections), default="")


def _read_counters() -> dict[str, int]:
    argv = ("nft", "--json", f"list counters table {GROUP_TABLE}")
    listed = json.loads(program_output(argv, timeout_s=enforcement.COMMAND_TIMEOUT_S) or "{}")
    return {x["name"]: x["packets"] for y in listed.get("nftables", ()) if (x := y.get("counter"))}
