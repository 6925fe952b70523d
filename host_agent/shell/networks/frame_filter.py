"""Enforces this host's anti-spoofing frame filter and guest-only bridges.

Two loops share a `FilterState`. `enforce` turns the state and the host's interfaces into nftables
rules. The kernel wakes it whenever an interface, an address or the ruleset changes, so it also
restores the rules after `nft flush ruleset`. `survey` does the slow work: it resolves names, probes
the networks, and only then adds new addresses to the state.

The rules stay in the kernel when the agent exits. The state is stored in a file, so that a host
that boots while no leader is reachable protects the same addresses as before.

See docs/design/access-control.md#the-frame-filter.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
import structlog
from msgspec.structs import replace

from host_agent.config import AgentConfig
from host_agent.core.networks.address_locks import AddressLock, render_cleanup, render_locks
from host_agent.core.networks.filter_state import (
    FilterState,
    Tap,
    apply_sync_request,
    find_serving_vms,
    reported_hosts,
)
from host_agent.core.networks.frame_rules import (
    INET_TABLE,
    LOCK_TABLE,
    TABLES,
    Ruleset,
    render_rules,
)
from host_agent.core.networks.links import (
    INTERNAL_GROUP,
    TAP_PREFIX,
    Link,
    Links,
    guest_only_bridges,
)
from host_agent.core.networks.segments import Ip, Segment, find_allowance, find_segments
from host_agent.shell.networks import enforcement
from host_agent.shell.networks.bindings import Bindings
from host_agent.shell.networks.bridges import host_bridges
from host_agent.shell.networks.enforcement import STATUS_FILE, FilterStatus
from host_agent.shell.networks.group_filter import GroupFilter
from host_agent.shell.networks.netlink import nftables_generation
from host_agent.shell.networks.notifications import kernel_notifications, wait_for
from host_agent.shell.networks.probes import Probe, find_owners, find_same_lan_interfaces
from host_agent.shell.networks.servers import parse_addresses, resolve, storage_servers
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.process.files import write_atomically
from shared.protocol.requests.frame_filter import Attachment, FilterReport, SyncFrameFilter
from shared.xenapi.errors import XenApiError

STATE_FILE: Final = "frame_filter.json"
ENFORCE_INTERVAL_S: Final = 15.0
SURVEY_INTERVAL_S: Final = 60.0
# The pause after each pass, which combines bursts of kernel events.
DEBOUNCE_DELAY_S: Final = 0.25
# The delay before looking up a tap device again that libvirt has not listed yet.
RETRY_DELAY_S: Final = 1.0
LIBVIRT_TIMEOUT_S: Final = 2.0
LOOKUP_TIMEOUT_S: Final = 5.0
ENFORCE_TIMEOUT_S: Final = 10.0
SERVER_MACS_MAX: Final = 4

# Returns the owner of each tap device, by the device's name.
ReadTaps = Callable[[], Awaitable[Mapping[str, Tap]]]

log = structlog.get_logger(__name__)


class FrameFilter:
    """The anti-spoofing filter of one host, which keeps guests from claiming protected addresses.

    Call `prepare` once, and then run `enforce`, `follow_locks` and `survey` concurrently.
    """

    def __init__(self, config: AgentConfig, read_taps: ReadTaps) -> None:
        self._config, self._read_taps = config, read_taps
        self._directory = Path(config.data_dir)
        self._state = self._stored_state = _read_state(self._directory / STATE_FILE)
        # The previous agent's error counts until this one has tried to load the rules.
        previous = enforcement.read_status(self._directory)
        self._status = FilterStatus(error=previous.error if previous else "")
        self._digest = self._script = ""
        self._generation = b""
        self._links, self._bindings = Links(()), Bindings()
        self._host_links: list[Link] = []
        self._host_servers: tuple[str, ...] = ()
        # The tap devices by interface index; None if libvirt has not listed the device.
        self._taps: dict[int, Tap | None] = {}
        self._tap_names: tuple[str, ...] = ()
        self._known_ports: set[int] = set()
        self._has_read_taps = False
        self._flushed_bridges: set[int] = set()
        self._enforce_due, self._survey_due = asyncio.Event(), asyncio.Event()
        # Set when the pass of `enforce` that begins next has applied the rules.
        self._next_pass = asyncio.Event()
        self._has_lapsed = False
        self.groups = GroupFilter(self._directory)

    async def prepare(self) -> None:
        """Load the stored rules if the kernel has none. Call this before any guest is started.

        A failure is logged, not raised.
        """
        try:
            await self._read_links()
            if not await asyncio.to_thread(enforcement.loaded_digest, TABLES):
                await self._apply()
                self._has_lapsed = not self.error and any(
                    map(self._links.taps, self._links.bridges)
                )
        except OSError as error:
            log.warning("frame_filter.not_loaded", why=str(error))

    async def synchronize(self, request: SyncFrameFilter) -> FilterReport:
        """Apply the leader's policy and acknowledgements, and return this host's report.

        If the request has either, the enforcement and survey loops are woken. The report has the
        digest of the last policy, the addresses of this host and of the servers that it uses, and
        the VMs that were found to own a server's address, until the leader acknowledges that
        address.
        """
        if request.policy is not None or request.acknowledged:
            self._state = apply_sync_request(self._state, request)
            self._digest = self._digest if request.policy is None else request.digest
            self._enforce_due.set()
            self._survey_due.set()
        shared = (link for link in self._host_links if not self._links.is_isolated(link))
        return FilterReport(
            digest=self._digest,
            attachments=tuple(map(self._links.attachment, shared)),
            servers=self._host_servers,
            serving_vms=self._state.serving_vms,
        )

    async def check(self) -> None:
        """Raise OSError if the last attempt to load the rules has failed."""
        if error := self._status.error or self.groups.error:
            raise OSError(error)

    @property
    def error(self) -> str:
        """The reason why the last attempt to load the rules has failed, or ""."""
        return self._status.error

    def take_lapse(self) -> bool:
        """Return whether another program has removed or changed rules since the last call."""
        has_lapsed, self._has_lapsed = self._has_lapsed, False
        return self.groups.take_lapse() or has_lapsed

    async def wait_until_enforced(self) -> None:
        """Wait until the kernel has the rules for the current interfaces, or raise OSError."""
        applied = self._next_pass
        self._enforce_due.set()
        await wait_for(applied, ENFORCE_TIMEOUT_S)
        if self.error or not applied.is_set():
            raise OSError("the frame filter is not in force")

    # --- enforcement

    async def enforce(self) -> None:
        """Keep the kernel's nftables rules up to date until cancelled.

        Each pass reads the interfaces, applies the rules and interface settings, and asks libvirt
        for the owners of new tap devices. A pass runs after a kernel notification, a survey or a
        new policy, and at least every ENFORCE_INTERVAL_S. The previous agent's rules stay in force
        until libvirt has first listed the tap devices.
        """
        with kernel_notifications(self._enforce_due.set):
            while True:
                self._enforce_due.clear()
                applied, self._next_pass = self._next_pass, asyncio.Event()
                try:
                    await self._read_links()
                except OSError as error:
                    # The loaded rules stay in force meanwhile.
                    log.warning("frame_filter.links_not_read", why=str(error))
                    await asyncio.sleep(RETRY_DELAY_S)
                    continue
                # Retain the previous agent's rules until libvirt has identified the exempt devices.
                may_replace = self._has_read_taps or self._status.digest
                if may_replace or not await asyncio.to_thread(enforcement.loaded_digest, TABLES):
                    await self._apply()
                    applied.set()
                else:
                    await asyncio.to_thread(self._load_locks, self._links)
                is_changed = await self._identify_taps()
                if self._has_read_taps:
                    self.groups.set_interfaces(self._links, self._taps)
                await asyncio.sleep(0 if is_changed else DEBOUNCE_DELAY_S)
                is_waiting = None in self._taps.values() or not self._has_read_taps
                if not is_changed:
                    await wait_for(
                        self._enforce_due, RETRY_DELAY_S if is_waiting else ENFORCE_INTERVAL_S
                    )

    async def follow_locks(self) -> None:
        """Wake `enforce` after each change of a VIF lock, until cancelled."""
        await self._bindings.watch(self._enforce_due.set)

    def _load_locks(self, links: Links) -> None:
        """Load only the rules of the VIF locks, which must not wait for libvirt."""
        script = render_locks(links, self._locks(links))
        if script != self._script and not enforcement.load_rules(script):
            self._script = script

    def _locks(self, links: Links) -> dict[str, AddressLock]:
        """Return the VIF locks by tap device, except those of foreign domains that need no help."""
        foreign = {
            x.name
            for x in links.by_name.values()
            if (tap := self._taps.get(x.index)) and tap.is_foreign
        }
        locks = self._bindings.read()
        return {name: x for name, x in locks.items() if x.has_ipv6 or name not in foreign}

    async def _read_links(self) -> None:
        links = await asyncio.to_thread(enforcement.read_links, self._tap_names)
        if _topology(links) != _topology(self._links):
            self._survey_due.set()
        self._links = links
        guest_only = self._guest_only_bridges()
        self._host_links = [
            link
            for link in links.by_name.values()
            if not link.is_tap and link not in guest_only and _has_addresses(link)
        ]

    async def _identify_taps(self) -> bool:
        """Ask libvirt for the owners of the tap devices, and return whether any has changed.

        The owners are stored, and the first successful query counts as a change. The result is
        False if the query fails, or if it is skipped because all ports are known and all tap
        devices belong to vmpool's guests.
        """
        links = self._links.by_name
        present = [link.index for link in links.values() if link.is_tap]
        owners = [self._taps.get(index) for index in present]
        # A foreign domain can be adopted, and is then filtered.
        are_all_managed = all(tap and not tap.is_foreign for tap in owners)
        # Any new port may be a tap device with an unusual name.
        ports = {link.index for link in links.values() if link.master}
        if self._has_read_taps and are_all_managed and ports <= self._known_ports:
            self._taps = dict(zip(present, owners, strict=True))
            return False
        try:
            async with asyncio.timeout(LIBVIRT_TIMEOUT_S):
                found = await self._read_taps()
        except (TimeoutError, HypervisorUnavailable, XenApiError) as error:
            log.warning("frame_filter.taps_not_read", why=repr(error))
            return False
        taps = {x.index: found.get(x.name) for x in links.values() if x.is_tap or x.name in found}
        self._known_ports = ports
        is_changed = taps != self._taps or not self._has_read_taps
        self._taps, self._tap_names, self._has_read_taps = taps, tuple(found), True
        return is_changed

    async def _apply(self) -> None:
        """Build the ruleset from the current state and interfaces, and load it.

        This also records in the state which bridges have had a configured address, and stores the
        state.
        """
        links, state = self._links, self._state
        addressed = (x.name for x in links.bridges if x.configured or x.name in state.addressed)
        self._state = replace(state, addressed=tuple(addressed))
        ruleset = self._ruleset(self._guest_only_bridges())
        await asyncio.to_thread(self._load, ruleset, links, self._state)

    def _guest_only_bridges(self) -> list[Link]:
        links, servers = self._links, self._state.server_macs
        in_use = enforcement.routed_interfaces() | {
            bridge.name
            for bridge in links.bridges
            if links.uplinks(bridge)
            and any(ip in address.network for address in bridge.automatic for ip in servers)
        }
        in_use -= {bridge.name for bridge in links.bridges if bridge.group == INTERNAL_GROUP}
        return guest_only_bridges(links, created=self._state.policy.guest_bridges, in_use=in_use)

    def _ruleset(self, guest_only: Sequence[Link]) -> Ruleset:
        links, state = self._links, self._state
        filtered, exempt, routed = list[Link](), list[Link](), list[Link]()
        bridges = {bridge.name for bridge in links.bridges}
        own, allowances = list(map(links.attachment, self._host_links)), {}
        for link in links.by_name.values():
            tap = self._taps.get(link.index)
            if tap and tap.is_foreign and link.master not in bridges:
                routed.append(link)
            elif link.is_tap:
                (exempt if tap and state.is_exempt(tap) else filtered).append(link)
            elif link.name.startswith(TAP_PREFIX):
                routed.append(link)
                exempt.append(link)
            if tap and (allowed := state.allowed_addresses(tap)):
                allowances[link.index] = find_allowance(
                    allowed, own=own, hosts=state.hosts.values(), servers=state.server_macs
                )
        return Ruleset(
            segments=self._segments(state.hosts, state.server_macs),
            filtered=filtered,
            exempt=exempt,
            allowances=allowances,
            routed=routed,
            guest_only=guest_only,
            addressed=[x for x in links.bridges if x.group == INTERNAL_GROUP and x.configured],
        )

    def _segments(
        self, hosts: Mapping[str, Sequence[Attachment]], servers: Mapping[Ip, Sequence[str]]
    ) -> dict[str, Segment]:
        remote = [attachment for attachments in hosts.values() for attachment in attachments]
        for entry in self._config.protected_addresses:
            address, _, bridge = entry.partition("%")
            if bridge:
                remote.append(Attachment(addresses=(address,), bridge=bridge))
        return find_segments(
            self._links,
            own=self._host_links,
            remote=remote,
            servers=servers,
            twins=self._state.twins,
        )

    def _load(self, ruleset: Ruleset, links: Links, state: FilterState) -> None:
        """Load `ruleset` into nftables unless it is current, and apply the interface settings.

        The filter's status and `state` are written to their files if they have changed. A failure
        to load the rules is logged and recorded in the status, not raised. The inet table is then
        loaded alone, so that guest-only bridges stay closed. This method blocks, and runs in a
        thread.
        """
        # These settings cover frames that the rules cannot drop, so they must not wait for `nft`.
        enforcement.stop_link_local_learning(links.bridges)
        for tap in (tap for bridge in links.bridges for tap in links.taps(bridge)):
            enforcement.isolate_tap(tap)
        locks = render_locks(links, self._locks(links))
        script, status = render_rules(ruleset) + locks, self._status
        # Listing the rules of many locks is slow, and is needed only after a transaction.
        known, self._generation = self._generation, nftables_generation()
        is_unchanged = known and known == self._generation and status.digest
        digest, problem = status.digest if is_unchanged else enforcement.loaded_digest(), ""
        if status.digest and digest != status.digest and not status.error:
            self._has_lapsed = enforcement.are_rules_altered(self._script) or self._has_lapsed
        if script != self._script or not digest or digest != status.digest or status.error:
            cleanup = render_cleanup(enforcement.list_table(LOCK_TABLE), locks)
            problem = enforcement.load_rules(script + cleanup)
            # Without nftables for bridges, guest-only bridges can still be closed. Each load wakes
            # `enforce`, so an unchanged table is not loaded again.
            if problem and (script != self._script or not enforcement.loaded_digest([INET_TABLE])):
                enforcement.load_rules(render_rules(ruleset, [INET_TABLE]))
            self._script, digest = script, enforcement.loaded_digest()
        if problem and problem != status.error:
            log.warning("frame_filter.not_loaded", why=problem)
        self._isolate_interfaces(ruleset, links, state)
        status = FilterStatus(digest=digest, error=problem, protects_pool=state.protects_pool)
        try:
            if status != self._status:
                self._status = status
                write_atomically(self._directory / STATUS_FILE, msgspec.json.encode(status))
            if state != self._stored_state:
                content = msgspec.json.encode(state)
                write_atomically(self._directory / STATE_FILE, content)
                self._stored_state = state
        except OSError as error:
            log.warning("frame_filter.not_stored", why=str(error))

    def _isolate_interfaces(self, ruleset: Ruleset, links: Links, state: FilterState) -> None:
        """Replace tap devices' protected MACs, and take guest-only bridges off the IP stack.

        A tap device with a protected MAC gets a random one. ARP replies are restricted on every
        guest-only bridge. IPv6 autoconfiguration, with its addresses and routes, is removed only
        from vmpool's own bridges and from bridges that have guests and never had an address.
        """
        for bridge in links.bridges:
            for tap in links.taps(bridge):
                if tap.mac in ruleset.segments[bridge.name].untagged.macs:
                    enforcement.replace_mac(tap)
        self._flushed_bridges &= {bridge.index for bridge in ruleset.guest_only}
        for bridge in ruleset.guest_only:
            enforcement.restrict_arp_replies(bridge.name)
            is_managed = bridge.group == INTERNAL_GROUP or bridge.name in state.policy.guest_bridges
            # Any other bridge may only be waiting for its address, and then needs its settings.
            if is_managed or (links.taps(bridge) and bridge.name not in state.addressed):
                enforcement.ignore_router_advertisements(bridge.name)
                enforcement.remove_automatic_addresses(bridge)
                if bridge.automatic or bridge.index not in self._flushed_bridges:
                    enforcement.remove_advertised_routes(bridge)
                    self._flushed_bridges.add(bridge.index)

    # --- surveys

    async def survey(self) -> None:
        """Periodically discover the addresses of other machines to protect, until cancelled.

        Each pass probes which interfaces share a LAN, resolves and probes the servers, and then
        wakes `enforce`. A pass runs every SURVEY_INTERVAL_S, and after a change of the policy or of
        the host's interfaces. The first one waits until `enforce` has identified the tap devices.
        """
        while True:
            # The tap devices must be known first, to attribute each probe reply to a guest.
            while not self._has_read_taps:  # noqa: ASYNC110 - only at the start
                await asyncio.sleep(DEBOUNCE_DELAY_S)
            self._survey_due.clear()
            await self._find_same_lan_interfaces()
            await self._find_servers()
            self._enforce_due.set()
            await wait_for(self._survey_due, SURVEY_INTERVAL_S)

    async def _find_same_lan_interfaces(self) -> None:
        """Probe and record, for each bridge, which of this host's interfaces are on its LAN.

        Only bridges with an uplink are probed. An interface that was found earlier stays recorded
        while it exists.
        """
        links = self._links
        names = [each.bridge for each in await asyncio.to_thread(host_bridges) if each.device]
        bridges = [links.by_name[name] for name in names if name in links.by_name]
        ports = {port.name: bridge for bridge in bridges for port in links.uplinks(bridge)}
        found = await asyncio.to_thread(
            find_same_lan_interfaces, {x: bridge.mac for x, bridge in ports.items()}
        )
        twins = {}
        for bridge in bridges:
            seen = {name for port, name in found if ports[port] is bridge}
            # A link that is down for a while must not end the protection.
            seen.update(x for x in self._state.twins.get(bridge.name, ()) if x in links.by_name)
            twins[bridge.name] = tuple(sorted(seen))
        self._state = replace(self._state, twins=twins)

    async def _find_servers(self) -> None:
        """Resolve and probe the servers to protect, and record their addresses in the state.

        These are the NATS servers, the storage servers, the configured `protected_addresses` and
        the servers in the leader's policy. Their MACs, the other hosts' addresses and the VMs that
        own a server's address are recorded too. Until the leader has sent a complete policy once,
        the names are only resolved.
        """
        state, config = self._state, self._config
        policy, hosts = state.policy, reported_hosts(state, config.host_uuid)
        names = [urlsplit(url).hostname or "" for url in config.nats_urls]
        names += [config.storage_share.rpartition(":/")[0].strip("[]")]
        names += await asyncio.to_thread(storage_servers)
        listed = [entry for entry in config.protected_addresses if "%" not in entry]
        in_use, others = [*names, *policy.servers], [*policy.offline, *listed]
        resolved = await self._resolve([*in_use, *others, *policy.unplugged])

        def addresses(*wanted: str) -> set[Ip]:
            return {ip_address(text) for name in wanted for text in resolved.get(name, ())}

        self._host_servers = tuple(sorted(map(str, addresses(*names))))
        self._state = replace(self._state, resolved=resolved)
        if not (policy.is_complete or state.protects_pool):
            return
        own = {x.ip for link in self._host_links for x in link.configured}
        known = state.server_macs
        protected = (addresses(*in_use, *others) | addresses(*policy.unplugged) & set(known)) - own
        new = addresses(*in_use) - addresses(*policy.offline) - own - set(known)
        host_addresses = {
            x.partition("/")[0] for y in hosts.values() for z in y for x in z.addresses
        }
        non_host = {ip for ip in protected if str(ip) not in host_addresses}
        owners, serving = await self._probe(hosts, new=new, non_host=non_host)
        servers = {
            str(ip): tuple(sorted(set(owners.get(ip, {}).values())))[:SERVER_MACS_MAX]
            or known.get(ip, ())
            for ip in sorted(protected, key=str)
        }
        running = {tap.nic.vm_uuid for tap in self._taps.values() if tap}
        serving |= {ip: vm for ip, vm in self._state.serving_vms.items() if vm in running}
        self._state = replace(
            self._state, hosts=hosts, servers=servers, serving_vms=serving, protects_pool=True
        )

    async def _probe(
        self, hosts: Mapping[str, Sequence[Attachment]], *, new: set[Ip], non_host: set[Ip]
    ) -> tuple[dict[Ip, dict[str, str]], dict[str, str]]:
        """Probe the networks for the owners of server addresses.

        Args:
            new: the addresses that are not protected yet. A guest may legitimately own one.
            non_host: the addresses that belong to no host, so that no report contains their MACs.

        Returns:
            The trusted MACs of each `non_host` address by port, and the UUID of the VM that owns a
            `new` address, by address.
        """
        links = self._links
        segments = self._segments(hosts, dict.fromkeys(new | non_host, ()))
        taps = {x.name: tap for x in links.by_name.values() if (tap := self._taps.get(x.index))}
        # For each port, the addresses for which its reply is trusted.
        probes, trusted = {}, dict[str, set[Ip]]()
        for bridge in links.bridges:
            reached = segments[bridge.name].untagged.ips
            for port in (*links.uplinks(bridge), *links.taps(bridge)):
                tap = taps.get(port.name)
                if not port.is_tap or (tap and self._state.is_exempt(tap)):
                    trusted[port.name] = non_host
                elif tap:
                    trusted[port.name] = non_host & self._state.allowed_addresses(tap)
                if wanted := reached & (new | trusted.get(port.name, set())):
                    probes[port.name] = Probe(bridge.mac, list(wanted), not port.is_tap)
        owners = await asyncio.to_thread(find_owners, probes)
        serving = find_serving_vms(owners, taps, new=new)
        replies = {
            ip: {
                port: mac
                for port, mac in owners.get(ip, {}).items()
                if mac and (ip in trusted.get(port, ()) or str(ip) in serving)
            }
            for ip in non_host
        }
        return replies, serving

    async def _resolve(self, names: Sequence[str]) -> dict[str, tuple[str, ...]]:
        """Return the addresses of each name. A failed lookup keeps the previous result."""
        resolved = {name: self._state.resolved.get(name, ()) for name in names if name}

        async def look_up(name: str) -> None:
            found = [str(ip) for ip in parse_addresses([name])]
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                    found = found or await asyncio.to_thread(resolve, name)
            resolved[name] = tuple(found) or resolved[name]

        # Resolve one name at a time, so that a dead name server cannot occupy all of the agent's
        # threads.
        for name in resolved:
            await look_up(name)
        return resolved


def _has_addresses(link: Link) -> bool:
    return bool(link.configured) or any(not each.ip.is_link_local for each in link.automatic)


def _topology(links: Links) -> list[tuple[object, ...]]:
    """Return (index, master, configured addresses) for each interface that is not a tap device.

    If this value changes, the addresses to protect must be discovered again.
    """
    return [(x.index, x.master, x.configured) for x in links.by_name.values() if not x.is_tap]


def _read_state(file: Path) -> FilterState:
    try:
        state = msgspec.json.decode(file.read_bytes(), type=FilterState)
        parsed = [*state.server_macs, *(ip_address(x) for y in state.resolved.values() for x in y)]
    except FileNotFoundError:
        return FilterState()
    except (OSError, ValueError, msgspec.DecodeError) as error:
        log.warning("frame_filter.state_damaged", file=str(file), why=str(error))
        return FilterState()
    log.info("frame_filter.state_read", addresses=len(set(parsed)))
    return state
