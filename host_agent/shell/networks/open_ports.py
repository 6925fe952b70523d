"""Checks whether a guest accepts TCP connections on a port.

The host connects to the guest's reported addresses. A guest in an internal network is unreachable
that way, so it is probed from a temporary interface on its bridge (neighbour.py). Such an interface
is added only to vmpool's own guest-only bridges. No data is sent or read through a connection.
"""

import asyncio
import sys
from typing import Final

import structlog

from host_agent.shell.networks import neighbour
from host_agent.shell.networks.bridges import is_internal
from shared.limits.names import GuestAddress, InterfaceName, is_guest_address, is_interface_name
from shared.process.background import run_program_async
from shared.protocol.requests.metrics import ADDRESSES_MAX, PortProbeResult, ProbePort

# Shorter than the master's timeout for the response.
PROBE_TIMEOUT_S: Final = 2.0
EXIT_TIMEOUT_S: Final = 2.0
# Locally administered, so that no hardware has it. It is constant because guests cache it.
OWN_MAC: Final = "02:76:6d:70:6f:6c"
# Runs a command in a namespace whose only interface is a macvlan on the bridge. The interface
# disappears when the command exits.
NAMESPACE_SCRIPT: Final = (
    'nsenter --net=/proc/$PPID/ns/net ip link add link "$0" netns $$'
    f' name {neighbour.INTERFACE} address {OWN_MAC} type macvlan mode bridge && exec "$@"'
)

log = structlog.get_logger(__name__)


async def probe_port(request: ProbePort) -> PortProbeResult:
    """Probe a guest's TCP port, both at its addresses and on its internal bridges.

    Only the first ADDRESSES_MAX addresses are considered, and only if a guest may have them. The
    port is open if any probe connects. The result also reports whether the guest could be probed on
    an internal bridge.
    """
    addresses = filter(is_guest_address, request.addresses[:ADDRESSES_MAX])
    async with asyncio.TaskGroup() as group:
        internal = group.create_task(_probe_internal_bridges(request))
        attempts = [
            group.create_task(_accepts_connection(address, request.port)) for address in addresses
        ]
    is_open = internal.result().is_open or any(each.result() for each in attempts)
    return PortProbeResult(is_internal=internal.result().is_internal, is_open=is_open)


async def _accepts_connection(address: GuestAddress, port: int) -> bool:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address, port)
    except OSError, OverflowError:
        return False
    writer.close()
    return True


async def _probe_internal_bridges(request: ProbePort) -> PortProbeResult:
    named = filter(is_interface_name, set(request.nics.values()))
    bridges = [bridge for bridge in named if is_internal(bridge)]
    probes = (_is_open(bridge, request) for bridge in sorted(bridges))
    try:
        return PortProbeResult(
            is_internal=bool(bridges), is_open=any(await asyncio.gather(*probes))
        )
    except OSError as error:
        log.warning("port.probe_failed", why=str(error))
        return PortProbeResult(is_internal=False)


async def _is_open(bridge: InterfaceName, request: ProbePort) -> bool:
    """Return whether the guest accepts a connection on this internal bridge.

    The probe runs neighbour.py in a temporary network namespace that has a macvlan interface on the
    bridge.

    Raises:
        OSError: The helper process cannot be set up, fails or times out.
    """
    mode = neighbour.IN_SERVICE if request.is_in_service else neighbour.ISOLATED
    arguments = (str(request.port), str(PROBE_TIMEOUT_S), mode, *sorted(request.nics))
    helper = (sys.executable, "-I", "-S", neighbour.__file__, *arguments)
    argv = ("unshare", "--net", "sh", "-c", NAMESPACE_SCRIPT, bridge, *helper)
    result = await run_program_async(argv, timeout_s=PROBE_TIMEOUT_S + EXIT_TIMEOUT_S)
    if result.returncode not in {0, neighbour.CLOSED}:
        raise OSError(result.stderr.strip())
    return result.returncode == 0
