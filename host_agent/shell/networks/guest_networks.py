"""Fetches a host's network policy from the leader, and passes it to the filter and the mesh.

Safety: a command or a migration that needs the policy calls `refresh` first, and fails if that does.
The leader answers from a state that includes the operation, so the rules are in force before the
guest's NIC exists.

A guest that the policy does not cover, as after a restore of the pool, keeps its groups while it
runs.

See docs/design/access-control.md#security-groups.
"""

import asyncio
from contextlib import suppress
from typing import Final

import structlog
from msgspec.structs import replace

from host_agent.core.networks.group_state import GroupState, apply_policy
from host_agent.shell.networks.group_filter import GroupFilter
from host_agent.shell.networks.mesh import HostMesh
from shared.messaging.bus import Bus, BusUnavailable
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.guest_networks import (
    AdoptConnections,
    FilterReading,
    GuestNic,
    PolicyRequest,
    PolicyResponse,
    ReadFilters,
    RefreshPolicy,
)
from shared.protocol.messages import ReportBatch
from shared.xenapi.errors import OperationNotAllowed

REFRESH_INTERVAL_S: Final = 15.0
RESPONSE_TIMEOUT_S: Final = 5.0
# Outlasts the election of a leader.
REFRESH_TIMEOUT_S: Final = 60.0
RETRY_DELAY_S: Final = 0.5

log = structlog.get_logger(__name__)


class GuestNetworks:
    """The security groups and private networks of one host. The agent runs `run` and `hand_over`.

    Attributes:
        groups: None if the host is simulated, or cannot filter.
        mesh: None if the host is simulated, or cannot build tunnels.
    """

    groups: GroupFilter | None = None
    mesh: HostMesh | None = None

    def __init__(self, bus: Bus, *, topic: str, boot_id: str) -> None:
        self._bus, self._topic, self._boot_id = bus, topic, boot_id
        self._lock, self._departures = (
            asyncio.Lock(),
            asyncio.Queue[asyncio.Task[AdoptConnections]](),
        )
        self._term, self._digest, self._limited = 0, "", set[GuestNic]()
        # What a host without a filter would enforce.
        self._simulated = GroupState()
        self._reading: set[asyncio.Task[AdoptConnections]] = set()

    @property
    def _state(self) -> GroupState:
        return self.groups.state if self.groups else self._simulated

    async def refresh(self, term: int = 0) -> None:
        """Put the current policy into force. It comes from a leader of at least this term.

        Raises:
            OperationNotAllowed: No leader responds, or the policy cannot be applied.
        """
        self._term = max(self._term, term)
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                while not await self._try_refresh():  # noqa: ASYNC110 - it waits for a leader
                    await asyncio.sleep(RETRY_DELAY_S)
        except OSError as error:
            reason = str(error) or "no leader has sent them"
            text = f"the host cannot set up security groups and private networks: {reason}"
            raise OperationNotAllowed(text) from error

    async def _try_refresh(self) -> bool:
        """Fetch and apply the policy, and return False if no current leader responds."""
        # A command that is cancelled must not leave the kernel and the state apart.
        return await asyncio.shield(self._fetch_and_apply())

    async def _fetch_and_apply(self) -> bool:
        async with self._lock:
            if (response := await self._fetch()) is None:
                return False
            # A NIC that has left loses its connections, which must have been read before.
            await asyncio.gather(*self._reading)
            self._digest = ""
            if self.mesh:
                await self.mesh.set_mesh(response.policy.mesh)
            if self.groups:
                await self.groups.set_policy(response)
            else:
                self._simulated = apply_policy(self._simulated, response, ())
            self._digest = response.digest
            return True

    async def _fetch(self) -> PolicyResponse | None:
        """Return the policy with all groups that the host lacks, which may take several requests."""
        groups, key = dict(self._state.groups), ""
        if self.mesh and self.mesh.mesh.networks:
            key = await self.mesh.public_key()
        while True:
            limited = tuple(self._limited)
            request = PolicyRequest(known_groups=tuple(groups), tunnel_key=key, limited=limited)
            try:
                response = decode(await self._send(policy_request=request), PolicyResponse)
            except BusUnavailable, DecodeError:
                return None
            if response.term < self._term:
                return None
            self._term, self._limited = response.term, self._limited.difference(limited)
            groups |= response.groups
            if self.mesh and response.policy.mesh.networks and not key:
                key = await self.mesh.public_key()
            elif all(x in groups for nic in response.policy.nics for x in nic.groups):
                return replace(response, groups=groups)

    async def _send(
        self,
        *,
        policy_request: PolicyRequest | None = None,
        connections: AdoptConnections | None = None,
    ) -> bytes:
        batch = ReportBatch(
            reports=(),
            boot_id=self._boot_id,
            policy_request=policy_request,
            connections=connections,
        )
        return await self._bus.request(self._topic, encode(batch), timeout_s=RESPONSE_TIMEOUT_S)

    async def run(self) -> None:
        """Report connection limits, and release guests that have left, until cancelled."""
        while True:
            if self._state.nics or (self.mesh and self.mesh.mesh.networks):
                self._limited.update(await self.groups.limited_nics() if self.groups else ())
                with suppress(OSError):  # A host condition reports it.
                    await self._try_refresh()
            await asyncio.sleep(REFRESH_INTERVAL_S)

    def note_departure(self, vm_uuid: str) -> None:
        """Begin to copy the connections of a guest that has migrated. Nothing waits for that."""
        if self.groups and any(x.nic.vm_uuid == vm_uuid for x in self.groups.state.nics):
            reading = asyncio.create_task(self.groups.read_connections(vm_uuid))
            self._reading.add(reading)
            reading.add_done_callback(self._reading.discard)
            self._departures.put_nowait(reading)

    async def hand_over(self) -> None:
        """Send the connections of departed guests to the leader, until cancelled."""
        while True:
            connections = await (await self._departures.get())
            try:
                await self._send(connections=connections)
            except BusUnavailable as error:
                log.warning("connections.not_copied", vm=connections.vm_uuid, why=str(error))

    async def handle(
        self, request: RefreshPolicy | ReadFilters | AdoptConnections
    ) -> str | dict[str, FilterReading]:
        """Answer a request of the leader."""
        match request:
            case RefreshPolicy():
                with suppress(OSError):  # A host condition reports it.
                    await self._try_refresh()
                return self._digest
            case ReadFilters(vm_uuid=uuid) if self.groups is None:
                return {
                    x.nic.mac: FilterReading(x.groups)
                    for x in self._state.nics
                    if x.nic.vm_uuid == uuid
                }
            case ReadFilters() if self.groups:
                return await self.groups.read(request.vm_uuid)
            case AdoptConnections() if self.groups:
                return await self.groups.adopt_connections(request)
            case _:
                return ""
