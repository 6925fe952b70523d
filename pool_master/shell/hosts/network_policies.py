"""Serves the hosts' network policies, tells hosts of changes, and relays migrated connections.

See docs/design/access-control.md#security-groups.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.networks.policy import (
    EMPTY_DIGEST,
    decide_limit_alerts,
    decide_tunnel_key,
    decide_uncopied_connections,
    group_digests,
    host_policy,
    policy_response,
)
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.log.writer import Commit, Proposal, Writer
from shared.process.control_characters import sanitize_line
from shared.process.slices import in_slices
from shared.protocol.codec import encode
from shared.protocol.guest_limits import printable
from shared.protocol.guest_networks import (
    COPIED_CONNECTIONS_MAX,
    PRIVATE_NETWORKS,
    SECURITY_GROUPS,
    AdoptConnections,
    FilterReading,
    PolicyRequest,
    ReadFilters,
    RefreshPolicy,
)
from shared.xenapi.errors import CannotContactHost, XenApiError
from shared.xenapi.refs import HostRef, VmRef

CAUSE: Final = "PolicyRequest"
CHECK_INTERVAL_S: Final = 1.0
RESPONSE_TIMEOUT_S: Final = 15.0
RETRY_DELAY_S: Final = 5.0
HOSTS_PER_SLICE: Final = 5
ERROR_CHARACTERS_MAX: Final = 200


class NetworkPolicies:
    """The leader's side of security groups and private networks, during one term."""

    def __init__(self, writer: Writer, hosts: HostQueries) -> None:
        self._writer, self._hosts, self._serials = writer, hosts, count()
        # The digest of the policy that each host has last fetched or confirmed.
        self._confirmed: dict[HostRef, str] = {}
        self._refreshing: set[HostRef] = set()
        # The source and the destination of the last migration of each VM with security groups.
        self._routes: dict[VmRef, tuple[HostRef, HostRef]] = {}
        for operation in writer.pool.in_flight(Operation).values():
            self._note_route(operation)
        writer.listeners.append(self._on_commit)

    def _on_commit(self, commit: Commit) -> None:
        for recorded in commit.events:
            if isinstance(recorded.event, ev.OperationAccepted):
                self._note_route(recorded.event)

    def _note_route(self, operation: Operation | ev.OperationAccepted) -> None:
        pool, vm = self._writer.pool, operation.vm
        vifs = vifs_of(pool, vm) if operation.destination in pool.hosts else ()
        if any(vif.config.security_groups for vif in vifs):
            self._routes[vm] = pool.vms[vm].resident_on, operation.destination

    async def answer(self, host_uuid: str, request: PolicyRequest) -> bytes | None:
        """Return a host's encoded policy, after recording its key and its alerts."""
        if (host := self._writer.pool.host_of_uuid(host_uuid)) is None:
            return None
        if request.limited or request.tunnel_key not in {"", host.tunnel_key}:
            await self._record(
                host,
                lambda pool, context: [
                    *decide_tunnel_key(pool, host.ref, request.tunnel_key),
                    *decide_limit_alerts(pool, context, host, request.limited),
                ],
            )
        response = policy_response(self._writer.pool, host.ref, frozenset(request.known_groups))
        if response.digest != self._confirmed.get(host.ref):
            self._confirmed[host.ref] = ""
        return encode(response)

    async def relay(self, host_uuid: str, request: AdoptConnections) -> bytes:
        """Pass a guest's connections to its new host, if the sender was its migration's source."""
        pool = self._writer.pool
        vm, source = pool.vm_of_uuid(request.vm_uuid), pool.host_of_uuid(host_uuid)
        if not (vm and source and (route := self._routes.get(vm.ref)) and route[0] == source.ref):
            return b""
        del self._routes[vm.ref]
        error, destination = request.error, pool.hosts.get(route[1])
        if destination and 0 < len(request.connections) <= COPIED_CONNECTIONS_MAX:
            try:
                error = (
                    await self._hosts.query(destination, request, str, RESPONSE_TIMEOUT_S) or error
                )
            except CannotContactHost:
                error = f"{destination.name_label} does not respond"
        if why := "".join(map(printable, sanitize_line(error[:ERROR_CHARACTERS_MAX]))):
            await self._record(
                source, lambda now, context: decide_uncopied_connections(now, context, vm.uuid, why)
            )
        return b""

    async def _record(self, host: Host, decide: Callable[[Pool, Context], list[ev.Event]]) -> None:
        identity = f"policy/{host.uuid}/{self._writer.term}/{next(self._serials)}"
        context = self._writer.context(identity, CAUSE, ev.Actor(ev.ActorKind.HOST, host.uuid))
        with suppress(XenApiError):  # The writer has stopped, and the host asks the next leader.
            await self._writer.submit(
                Proposal.from_context(context, lambda pool: decide(pool, context))
            )

    async def run(self) -> None:
        """Tell each host whose policy has changed to fetch it, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                pool = self._writer.pool
                able = [x.ref for x in pool.hosts.values() if _has_policy(x)]
                async for refs in in_slices(able, HOSTS_PER_SLICE):
                    for ref in filter(self._is_outdated, refs):
                        self._refreshing.add(ref)
                        tasks.create_task(self._refresh(pool.hosts[ref]))
                await asyncio.sleep(CHECK_INTERVAL_S)

    def _is_outdated(self, host: HostRef) -> bool:
        """A host that has a policy fetches it regularly, so a new leader need not ask the others."""
        pool = self._writer.pool
        if host in self._refreshing or host not in pool.hosts or not pool.is_reachable(host):
            return False
        return host_policy(pool, host)[1] != self._confirmed.get(host, EMPTY_DIGEST)

    async def _refresh(self, host: Host) -> None:
        digest = ""
        with suppress(CannotContactHost):
            digest = await self._hosts.query(host, RefreshPolicy(), str, RESPONSE_TIMEOUT_S)
        self._confirmed[host.ref] = digest
        await asyncio.sleep(0 if digest else RETRY_DELAY_S)
        self._refreshing.discard(host.ref)


def _has_policy(host: Host) -> bool:
    return SECURITY_GROUPS in host.capabilities or PRIVATE_NETWORKS in host.capabilities


async def read_filter_status(hosts: HostQueries, pool: Pool, vm: Vm) -> dict[str, dict[str, str]]:
    """Return the result of VM.get_filter_status."""
    vifs = [x for x in vifs_of(pool, vm.ref) if x.config.security_groups and x.currently_attached]
    if not vifs or (host := pool.hosts.get(vm.resident_on)) is None:
        return {}
    try:
        readings = await hosts.query(host, ReadFilters(vm.uuid), dict[str, FilterReading])
    except CannotContactHost:
        return {vif.config.device: {"state": "unknown"} for vif in vifs}
    status = {}
    for vif in vifs:
        reading = readings.get(vif.config.MAC.lower())
        is_current = reading is not None and reading.groups == group_digests(pool, vif)
        dropped = str(reading.dropped if reading else 0)
        status[vif.config.device] = {
            "state": "applied" if is_current else "pending",
            "dropped": dropped,
        }
    return status
