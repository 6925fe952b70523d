"""The migration proxy, which filters other hosts' calls to this host's libvirt.

Problem: a migration needs a connection to the destination's libvirt, but unrestricted access to
libvirt would give the source full control of this host.

Mechanism: the proxy listens on libvirt's TLS port, and forwards only the calls that a migration
needs to the local socket. The guest's memory bypasses the proxy and goes from QEMU to QEMU.

Safety: a client must present an unrevoked certificate, issued by this pool or by a pool from which
a guest is expected. A guest is accepted only while the leader confirms that it is migrating to this
host from that client. The client's certificate must belong to the guest's source pool.

Limits:

- A migration fails if the destination's agent stops, and the guest stays on the source.
- The persistent definition that libvirt also sends is derived from the live one. The definition at
  the start could name an ejected CD, or former backing files.
- An adopted guest with devices that vmpool never creates, such as a network serial port, cannot
  migrate until its next start.
- A manual `virsh migrate` works only over `qemu+ssh`.
- The proxy disconnects the source if its own libvirt does not answer in time. If the source's
  libvirt hangs, or still waits for its connection, the task ends when that wait does.

See docs/design/migration.md#the-migration-proxy.
"""

import asyncio
import math
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import anyio
import structlog

from host_agent.core.domains.topology_features import QemuHost
from host_agent.core.incoming_migration.calls import (
    CALL_BYTES_MAX,
    HEADER,
    Call,
    NotAllowed,
    Procedure,
    answered_procedure,
    read_call,
    refusal_reply,
)
from host_agent.core.incoming_migration.definitions import (
    assert_expected,
    definition_of,
    vm_of,
    with_adapted_cpu,
    with_local_backing_chains,
    with_local_caches,
    with_local_consoles,
    with_local_io_modes,
)
from host_agent.shell.incoming_migration.firewall import MigrationPorts
from host_agent.shell.incoming_migration.foreign import QueryArrivals
from host_agent.shell.networks.mtu import protect_bridges
from host_agent.shell.qemu.io_uring import suits_io_uring
from shared.images.chains import read_virtual_size, resolve_chain
from shared.network.listener import ClientConnection, ConnectionLimits, LimitedListener
from shared.process.threads import directories_of, in_sr_thread
from shared.protocol.certificate import HostCa
from shared.protocol.migration import IncomingVmPermit
from shared.tls.certificates import is_signed_by
from shared.tls.contexts import TlsSettings, peer_names
from shared.xenapi.errors import XenApiError

# A stolen machine has a valid certificate, and must not be able to block other hosts' migrations.
CONNECTION_LIMITS: Final = ConnectionLimits(total_max=128, per_network_max=32, auth_timeout_s=10.0)
BIND_RETRY_DELAY_S: Final = 10.0
# The time within which a client must announce its guest. The migration itself has no time limit,
# because the two libvirt daemons exchange keepalives.
PREPARE_TIMEOUT_S: Final = 60.0
# The time for the local libvirt to answer these calls. It waits for a hung QEMU indefinitely, and
# the source cannot cancel a call. A disconnection makes the source keep its guest
# (docs/design/migration.md#the-hand-over).
REPLY_TIMEOUTS_S: Final = {Procedure.PREPARE: 300.0, Procedure.FINISH: 60.0}
SYSTEM_URI: Final = "qemu:///system"
LIBVIRT_TLS_PORT: Final = 16_514
LIBVIRT_SOCKET: Final = "/run/libvirt/libvirt-sock"
_LENGTH_BYTES: Final = 4
# The byte with which a libvirt TLS server confirms that it accepts the client's certificate.
_ACCEPTED: Final = b"\x01"

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationProxy:
    """The server that accepts migrations from the libvirt daemons of other hosts.

    Attributes:
        tls: this host's certificate, and the pool's CA.
        guests_ca_file: the pool's CA, plus those of other pools whose guests are expected.
        query_arrivals: returns the leader's permits for a VM's migration to this host.
        query_qemu: returns this host's current QEMU version and its CPU vendor.
        ports: the firewall of the ports that receive the guest's memory and disks.
        console_log_path: returns the path of a VM's serial console log on this host, or "".
        prepare_console_log: creates that log, given the VM's UUID and reference. It blocks, and
            returns False if the guest must run without a log.
        has_vtpm_state: returns whether this host still has local TPM state of a VM. It blocks.
        fetch_policy: puts the host's current network policy into force, or raises XenApiError.
        socket: the path of the local libvirt socket.
    """

    tls: TlsSettings
    guests_ca_file: Path
    query_arrivals: QueryArrivals
    query_qemu: Callable[[], Awaitable[QemuHost]]
    ports: MigrationPorts
    console_log_path: Callable[[str], str] = lambda _: ""
    prepare_console_log: Callable[[str, str], bool] = lambda _uuid, _ref: True
    has_vtpm_state: Callable[[str], bool] = lambda _: False
    fetch_policy: Callable[[], Awaitable[None]] | None = None
    socket: str = LIBVIRT_SOCKET

    async def run(self, host: str, port: int) -> None:
        """Serve until cancelled. Retry while the port is in use, for example by libvirt itself."""
        while True:
            try:
                async with self.serving(host, port):
                    await asyncio.Event().wait()
            except OSError as error:
                log.warning("migration_proxy.listen_failed", why=str(error))
            await asyncio.sleep(BIND_RETRY_DELAY_S)

    @asynccontextmanager
    async def serving(self, host: str, port: int) -> AsyncIterator[int]:
        """Accept connections while the block runs, and yield the bound port.

        The firewall rules for the migration data ports are applied on entry.

        Raises:
            OSError: the port is in use.
        """
        listener = LimitedListener("incoming migrations", CONNECTION_LIMITS)
        async with listener.serving(host, port, self._serve) as open_port:
            await self.ports.apply_rules()
            yield open_port

    def _tls_context(self) -> ssl.SSLContext:
        """Create a TLS context for one connection, because the trusted CAs change over time."""
        tls = replace(self.tls, authority=str(self.guests_ca_file))
        context = tls.mutual_context(ssl.Purpose.CLIENT_AUTH)
        assert context is not None, "the migration proxy requires certificates"
        # Send no session tickets. libvirt treats the first bytes after the handshake as the verdict
        # on its certificate.
        context.num_tickets = 0
        return context

    async def _serve(self, client: ClientConnection) -> None:
        reader, writer = await client.open_streams(self._tls_context())
        client.mark_authenticated()
        async with AsyncExitStack() as stack:
            stack.callback(writer.close)
            local_reader, local_writer = await asyncio.open_unix_connection(self.socket)
            stack.callback(local_writer.close)
            session = _ProxySession(self, stack, reader, writer, local_writer)
            forwarding = asyncio.create_task(
                forward_responses(local_reader, writer, session.on_response)
            )
            stack.callback(forwarding.cancel)
            writer.write(_ACCEPTED)
            await session.run()


class _ProxySession:
    """One connection from another host's libvirt, which may migrate a single guest."""

    def __init__(
        self,
        proxy: MigrationProxy,
        stack: AsyncExitStack,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        libvirt: asyncio.StreamWriter,
    ) -> None:
        self._proxy, self._stack, self._client_names = proxy, stack, peer_names(writer)
        self._reader, self._writer, self._libvirt = reader, writer, libvirt
        self._permit: IncomingVmPermit | None = None
        self._time_limit = anyio.CancelScope(deadline=anyio.current_time() + PREPARE_TIMEOUT_S)

    async def run(self) -> None:
        """Forward permitted calls to the local libvirt, until the client disconnects.

        A rejected call is logged and receives an error reply. The connection stays open.

        Raises:
            TimeoutError: no migration was prepared within PREPARE_TIMEOUT_S, or the local libvirt
                has not replied within REPLY_TIMEOUTS_S.
        """
        with self._time_limit:
            while data := await read_message(self._reader):
                try:
                    procedure = read_call(data, SYSTEM_URI).procedure
                    data = await self._filter_call(data)
                except NotAllowed as error:
                    log.warning("migration_proxy.refused", by=self._client_names, why=str(error))
                    self._writer.write(refusal_reply(data, str(error)))
                    await self._writer.drain()
                    continue  # Stay connected, so that the client can close and report the error.
                if procedure is not None and procedure in REPLY_TIMEOUTS_S:
                    self._time_limit.deadline = anyio.current_time() + REPLY_TIMEOUTS_S[procedure]
                self._libvirt.write(data)
                await self._libvirt.drain()
        if self._time_limit.cancelled_caught:
            raise TimeoutError("the client or the local libvirt has not continued the migration")

    def on_response(self, data: bytes) -> None:
        """Lift the time limit of the call that this message of the local libvirt answers."""
        if answered_procedure(data) in REPLY_TIMEOUTS_S:
            self._time_limit.deadline = math.inf

    async def _filter_call(self, data: bytes) -> bytes:
        """Validate a call, and return the message to forward, adapted to this host.

        PREPARE and FINISH calls must match the leader's permit, and get this host's console log
        path. PREPARE also gets the local backing chains, caches and I/O modes of the disks and the
        CPU description for this host's QEMU, and pins the MTU of bridges that the guest would
        lower. Other permitted calls are returned unchanged.

        The first valid PREPARE call stores the permit, and opens the migration ports to the client
        until the connection ends. With a migration network, they are opened only to the client's
        address on that network.

        Raises:
            NotAllowed: the call is not permitted, or a disk cannot be opened.
        """
        call = read_call(data, SYSTEM_URI)
        if call.procedure not in {Procedure.PREPARE, Procedure.FINISH}:
            return data
        permit = self._permit
        if call.procedure is Procedure.PREPARE:
            permit = await self._find_permit(call)
            # The retried final copy of that state would delete the state of the arriving guest.
            if await asyncio.to_thread(self._proxy.has_vtpm_state, permit.vm_uuid):
                raise NotAllowed("this host has not yet stored the VM's earlier TPM state")
        if permit is None:
            raise NotAllowed("no migration has been prepared on this connection")
        has_log = await asyncio.to_thread(
            self._proxy.prepare_console_log, permit.vm_uuid, permit.vm_ref
        )
        console = self._proxy.console_log_path(permit.vm_uuid) if has_log else ""
        data = with_local_consoles(data, call, console)
        call = read_call(data, SYSTEM_URI)
        assert_expected(call, permit, console)
        if self._permit is None:
            self._permit = permit
            source = permit.data_source or self._writer.get_extra_info("peername")[0]
            await self._stack.enter_async_context(self._proxy.ports.open_to(source))
        if call.procedure is Procedure.FINISH:
            return data
        data = with_adapted_cpu(data, call, await self._proxy.query_qemu())
        await self._prepare_networks(permit)
        await asyncio.to_thread(protect_bridges, definition_of(call), permit.networks)
        srs = directories_of(permit.files)
        try:
            data = await in_sr_thread(srs, with_local_backing_chains, data, call, resolve_chain)
            call = read_call(data, SYSTEM_URI)
            data = await in_sr_thread(srs, with_local_caches, data, call, read_virtual_size)
            call = read_call(data, SYSTEM_URI)
            return await in_sr_thread(srs, with_local_io_modes, data, call, suits_io_uring)
        except (OSError, XenApiError) as error:
            raise NotAllowed(f"a disk cannot be opened: {error}") from error

    async def _prepare_networks(self, permit: IncomingVmPermit) -> None:
        """Put the guest's security groups and private networks into force, or raise NotAllowed."""
        if permit.needs_policy and self._proxy.fetch_policy:
            try:
                await self._proxy.fetch_policy()
            except XenApiError as error:
                raise NotAllowed(error.description[-1]) from error

    async def _find_permit(self, call: Call) -> IncomingVmPermit:
        """Query the leader for the permit to migrate the guest of a PREPARE call here.

        The permit must name the client as its source, and its CA must have signed the client's
        certificate.

        Raises:
            NotAllowed: no such permit exists, no leader responds, or this connection has already
                prepared a migration.
        """
        if self._permit is not None:
            raise NotAllowed("a connection can migrate only one guest")
        vm_uuid = vm_of(call)
        for permit in await self._proxy.query_arrivals(vm_uuid) or ():
            if permit.source in self._client_names and self._is_issued_by(permit.authority):
                return permit
        raise NotAllowed(
            f"the leader does not expect VM {vm_uuid} to migrate from {self._client_names}"
        )

    def _is_issued_by(self, authority: HostCa) -> bool:
        """Return whether `authority` signed the client's certificate.

        An empty `authority` stands for this pool's CA.
        """
        certificate = self._writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        pool_ca_file = Path(self._proxy.tls.authority)
        return is_signed_by(certificate, authority.certificate or pool_ca_file.read_text())


async def read_message(reader: asyncio.StreamReader) -> bytes:
    """Read the next libvirt RPC message, or return b"" if the client has disconnected.

    Raises:
        EOFError: the message has an invalid length, or its body is truncated.
    """
    try:
        head = await reader.readexactly(_LENGTH_BYTES)
    except asyncio.IncompleteReadError:
        return b""
    length = int.from_bytes(head, "big")
    if not HEADER.size <= length <= CALL_BYTES_MAX:
        raise EOFError(f"invalid message length: {length} bytes")
    return head + await reader.readexactly(length - _LENGTH_BYTES)


async def forward_responses(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    on_response: Callable[[bytes], None] = lambda _: None,
) -> None:
    """Forward libvirt's messages until it disconnects, then close the client's connection."""
    try:
        while data := await read_message(reader):
            on_response(data)
            writer.write(data)
            await writer.drain()
    except (OSError, EOFError) as error:
        log.info("migration_proxy.ended", why=str(error))
    writer.close()
