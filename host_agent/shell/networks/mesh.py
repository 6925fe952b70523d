"""Keeps a host's WireGuard mesh and its private networks in the kernel.

Everything stays when the agent exits. The mesh is stored, so that it is built after a boot without a
leader. The private key is created on first use, and never leaves the host.

The tunnels' sockets live in the namespace `vmpool-mesh`, and the bridges are guest-only. The event
log records each host's public key. Each tunnel has a keepalive. A host that hears nothing from a
live peer for 150 s reports a condition for its private networks.

See docs/design/access-control.md#private-networks.
"""

import asyncio
import json
import os
from base64 import b64encode
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec
import structlog
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from host_agent.core.networks.mesh_commands import (
    FLOOD,
    NAMESPACE,
    WIREGUARD,
    Interfaces,
    flood_commands,
    host_commands,
    namespace_commands,
    obsolete_interfaces,
    tunnel_name,
    usable_peers,
    wireguard_config,
)
from host_agent.shell.networks.bridges import create_internal_bridges
from host_agent.shell.networks.enforcement import (
    COMMAND_TIMEOUT_S,
    KERNEL_TEST_TIMEOUT_S,
    disable_ipv6,
)
from host_agent.shell.networks.servers import resolve
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.event_loop import loop_time
from shared.process.files import write_atomically
from shared.process.programs import run_for_error, run_program
from shared.protocol.devices import NicConfig
from shared.protocol.guest_networks import TUNNEL_PORT, Mesh, MeshPeer, private_bridge
from shared.xenapi.errors import XenApiError

STATE_FILE: Final = "mesh.json"
KEY_FILE: Final = "mesh.key"
REPAIR_INTERVAL_S: Final = 10.0
LOOKUP_TIMEOUT_S: Final = 5.0
# An idle tunnel may carry only its handshakes in one direction, which are two minutes apart.
SILENCE_TIMEOUT_S: Final = 150.0
FIRST_HANDSHAKE_TIMEOUT_S: Final = 30.0
# One broken host reports itself within this time, and the others then stop expecting it.
PARTIAL_FAILURE_DELAY_S: Final = 30.0
NAMED_PEERS_MAX: Final = 5
_NAMESPACE_FILE: Final = Path("/run/netns", NAMESPACE)
_INSIDE: Final = ("nsenter", f"--net={_NAMESPACE_FILE}")

log = structlog.get_logger(__name__)


def can_build_mesh() -> bool:
    """Return whether the kernel has WireGuard and VXLAN, and `wg` is installed."""
    script = "ip link add w type wireguard && ip link add v type vxlan id 1 dstport 1 && wg show w"
    return not run_for_error(
        ("unshare", "--net", "sh", "-c", script), timeout_s=KERNEL_TEST_TIMEOUT_S
    )


class HostMesh:
    """The private networks of one host. Call `prepare` once, and then run `repair`."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._lock, self._error = directory, asyncio.Lock(), ""
        self.mesh = Mesh()
        with suppress(OSError, msgspec.DecodeError):
            self.mesh = msgspec.json.decode((directory / STATE_FILE).read_bytes(), type=Mesh)
        self._stored, self._config = self.mesh, ""
        self._endpoints: dict[str, str] = {}
        # By the key of each expected peer: the bytes received from it, and when they last changed.
        self._received: dict[str, tuple[int, float]] = {}

    @cached_property
    def _key(self) -> X25519PrivateKey:
        file = self._directory / KEY_FILE
        with suppress(FileNotFoundError, ValueError):
            return X25519PrivateKey.from_private_bytes(file.read_bytes())
        key = X25519PrivateKey.generate()
        write_atomically(file, key.private_bytes_raw(), mode=0o600)
        return key

    async def public_key(self) -> str:
        """Return the host's public key, or raise OSError if a new key cannot be stored."""
        key = await asyncio.to_thread(lambda: self._key)
        return b64encode(key.public_key().public_bytes_raw()).decode()

    async def prepare(self) -> None:
        """Build the stored mesh."""
        if self.mesh.networks:
            await self._apply()

    async def set_mesh(self, mesh: Mesh) -> None:
        """Build and store a mesh. A failure stops no start, and `check` reports it."""
        is_changed, self.mesh = mesh != self.mesh, mesh
        if is_changed or self._error:
            await self._apply()
        if mesh != self._stored:
            with suppress(OSError):  # A full system disk has its own condition.
                content = msgspec.json.encode(mesh)
                await asyncio.to_thread(write_atomically, self._directory / STATE_FILE, content)
                self._stored = mesh

    async def repair(self) -> None:
        """Restore what another program has removed, and follow the peers' names, until cancelled."""
        while True:
            await asyncio.sleep(REPAIR_INTERVAL_S)
            if self.mesh.networks or self._error:
                await self._resolve(peer.address for peer in self.mesh.peers)
                await self._apply()

    async def _resolve(self, names: Iterable[str]) -> None:
        """Look up names one at a time, so that a dead name server occupies only one thread."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                for name in names:
                    found = await asyncio.to_thread(resolve, name)
                    if found and self._endpoints.get(name) not in found:
                        self._endpoints[name] = found[0]

    async def _apply(self) -> None:
        await self._resolve(x.address for x in self.mesh.peers if x.address not in self._endpoints)
        async with self._lock:
            try:
                await asyncio.to_thread(self._build, self.mesh)
            except (OSError, ValueError, XenApiError) as error:
                if str(error) != self._error:
                    log.warning("mesh.not_built", why=str(error))
                self._error = str(error)
            else:
                self._error = ""

    def _build(self, mesh: Mesh) -> None:
        """Make the kernel match `mesh`, and change nothing that already does. This method blocks."""
        host, is_wanted = _interfaces(), bool(mesh.networks and mesh.number)
        inside = _interfaces(*_INSIDE) if os.path.ismount(_NAMESPACE_FILE) else None
        obsolete = obsolete_interfaces(mesh, host)
        if not is_wanted or WIREGUARD not in (inside or ()):
            # A process in the old namespace would keep its devices, and with them the port.
            obsolete += (x for x in (*map(tunnel_name, mesh.networks), WIREGUARD) if x in host)
        _batch("ip", (f"link delete {name}" for name in dict.fromkeys(obsolete)))
        host = {name: link for name, link in host.items() if name not in obsolete}
        bridges = map(private_bridge, mesh.networks)
        create_internal_bridges(
            NicConfig(device="", mac="", bridge=x, is_internal=True) for x in bridges
        )
        if not is_wanted:
            _batch("ip", [f"link delete {WIREGUARD}"] * (WIREGUARD in (inside or ())), *_INSIDE)
            _batch("ip", [f"netns delete {NAMESPACE}"] * (inside is not None))
            return
        if WIREGUARD not in (inside or ()):
            if inside is None:
                _NAMESPACE_FILE.unlink(missing_ok=True)
                _run(("ip", "netns", "add", NAMESPACE))
            _run(("ip", "link", "add", WIREGUARD, "netns", NAMESPACE, "type", "wireguard"))
            self._config = ""
        private_key = b64encode(self._key.private_bytes_raw()).decode()
        # Setting an endpoint again would undo what WireGuard has learned from the peer's packets.
        if (config := wireguard_config(mesh, private_key, self._endpoints)) != self._config:
            _run((*_INSIDE, "wg", "syncconf", WIREGUARD, "/dev/stdin"), config)
            self._config = config
        _batch("ip", namespace_commands(mesh, host, os.getpid()), *_INSIDE)
        for tunnel_id in mesh.networks:
            disable_ipv6(tunnel_name(tunnel_id))
        _batch("ip", host_commands(mesh, host))
        entries = json.loads(_run(("bridge", "-json", "fdb", "show")))
        floods = {(x["ifname"], x["dst"]) for x in entries if x["mac"] == FLOOD and "dst" in x}
        _batch("bridge", flood_commands(mesh, floods))

    async def check(self) -> list[HostCondition]:
        """Return a condition for each private network, if the mesh or one of its tunnels is broken."""
        mesh, failure, detail = self.mesh, Failure.FAILS, self._error
        if mesh.networks and mesh.number and not detail:
            overdue_s = await self._overdue_s(usable_peers(mesh))
            is_cut_off = all(x > 0 for x in overdue_s.values())
            silent = [
                peer.name
                for peer, late_s in overdue_s.items()
                if (peer.is_live and is_cut_off)
                or (peer.is_expected and late_s > PARTIAL_FAILURE_DELAY_S)
            ]
            failure, names = (
                Failure.FAILS if is_cut_off else Failure.LOW,
                ", ".join(silent[:NAMED_PEERS_MAX]),
            )
            detail = (
                names and f"no tunnel to {names}: open UDP port {TUNNEL_PORT} between the hosts"
            )
        return [
            HostCondition(
                dependency=Dependency.NETWORK,
                failure=failure,
                subject=private_bridge(x),
                detail=detail,
            )
            for x in (mesh.networks if detail else ())
        ]

    async def _overdue_s(self, peers: Sequence[MeshPeer]) -> dict[MeshPeer, float]:
        """Return for how long a packet from each live peer has been overdue; negative if not."""
        listed = await asyncio.to_thread(_run, (*_INSIDE, "wg", "show", WIREGUARD, "transfer"))
        counts = {key: int(count) for key, count, _ in map(str.split, listed.splitlines())}
        now, known, overdue_s = loop_time(), self._received, {}
        self._received = {}
        for peer in (x for x in peers if x.is_live):
            count = counts.get(peer.key, 0)
            last, since = known.get(peer.key, (count, now))
            self._received[peer.key] = count, (since := since if count == last else now)
            timeout_s = SILENCE_TIMEOUT_S if count else FIRST_HANDSHAKE_TIMEOUT_S
            overdue_s[peer] = now - since - timeout_s
        return overdue_s


def _interfaces(*prefix: str) -> Interfaces:
    listed = json.loads(_run((*prefix, "ip", "-json", "-details", "link", "show")))
    return {link["ifname"]: link for link in listed}


def _batch(program: str, commands: Iterable[str], *prefix: str) -> None:
    if script := "".join(f"{command}\n" for command in commands):
        _run((*prefix, program, "-batch", "-"), script)


def _run(argv: Sequence[str], text: str = "") -> str:
    result = run_program(argv, timeout_s=COMMAND_TIMEOUT_S, input=text)
    if result.returncode:
        raise OSError(f"the tunnel cannot be set up: {' '.join(result.stderr.split())}")
    return result.stdout
