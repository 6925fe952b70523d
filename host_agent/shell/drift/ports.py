"""Checks and repairs the bridge port of each NIC. A repair never lowers its isolation (I57).

A libvirt hook or an administrator may have restricted a port, which no domain definition records.
The kernel forgets such settings when the port leaves its bridge. The checks therefore remember the
last ones that they have seen, and a repair applies them before the tap device comes up.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from host_agent.core.networks.desired_state import Guest, Nic
from host_agent.core.networks.iproute import SET
from host_agent.shell.drift.faults import AgentStep, Fault, Step
from host_agent.shell.drift.snapshot import Snapshot
from host_agent.shell.networks.mtu import pin_bridges

HOOK_DIRECTORY: Final = Path("/etc/libvirt/hooks")
# The flags of a bridge port, each with the value that restricts the guest.
_RESTRICTIONS: Final = {
    **dict.fromkeys(("isolated", "locked", "guard", "root_block"), True),
    **dict.fromkeys(("learning", "flood", "mcast_flood", "bcast_flood"), False),
}
# Recorded like a flag: the port has other VLANs than a new port of its bridge.
_OWN_VLANS: Final = "vlans"


def check_taps(host: Snapshot, guest: Guest) -> Iterator[Fault]:
    """Check that each tap device is a working port of its bridge, unless its NIC is disconnected."""
    for nic in guest.nics:
        tap = host.links.get(nic.tap)
        if tap and tap.get("master") == nic.bridge:
            _remember_restrictions(host, nic)
        if tap and (other := tap.get("master", nic.bridge)) != nic.bridge:
            text = f"a NIC of {nic.bridge} was moved to {other}"
            steps = [(*SET, nic.tap, "nomaster"), *_connect_steps(host, nic)]
            yield Fault(text, steps, is_lapse=not nic.is_cut)
        elif nic.is_cut:
            continue
        elif tap is None:
            yield Fault("the tap device of a NIC is missing, so the VM must be stopped and started")
        elif nic.bridge in host.links and (problem := _port_problem(host, nic)):
            yield Fault(f"a NIC's port in {nic.bridge} {problem}", _connect_steps(host, nic))


def _remember_restrictions(host: Snapshot, nic: Nic) -> None:
    tap = host.links[nic.tap]
    port = tap.get("linkinfo", {}).get("info_slave_data", {})
    found = {name for name, value in _RESTRICTIONS.items() if port.get(name) == value}
    if host.has_own_vlans(nic):
        found.add(_OWN_VLANS)
    # A device that is down may be in the middle of a repair.
    if "UP" not in tap["flags"]:
        found.update(host.cache.ports.get(nic.port, ()))
    host.cache.ports[nic.port] = sorted(found)


def _port_problem(host: Snapshot, nic: Nic) -> str:
    tap = host.links[nic.tap]
    port = tap.get("linkinfo", {}).get("info_slave_data", {})
    if "master" not in tap:
        return "is missing"
    is_disabled = port.get("state") == "disabled" and "UP" in host.links[nic.bridge]["flags"]
    if "UP" not in tap["flags"] or is_disabled:
        return "is down"
    if tap["mtu"] < nic.mtu:
        return f"has the MTU {tap['mtu']}"
    return "is not isolated" if nic.is_isolated and not port.get("isolated", True) else ""


def _connect_steps(host: Snapshot, nic: Nic) -> list[Step]:
    """Return the steps that make a tap device a working port, or none if I57 forbids that."""
    if nic.is_cut or nic.bridge not in host.links or (nic.binding and not host.is_locked(nic)):
        return []
    tap, known = host.links[nic.tap], host.cache.ports.get(nic.port)
    mtu, is_port = nic.mtu or tap["mtu"], tap.get("master") == nic.bridge
    flags = [
        word
        for name, value in _RESTRICTIONS.items()
        if name in (known or ()) or (name == "isolated" and nic.is_isolated)
        for word in (name, "on" if value else "off")
    ]
    return [
        *([] if is_port else [partial(_require_known_port, known)]),
        AgentStep.AWAIT_FRAME_FILTER,
        partial(_require_lock, host, nic),
        partial(pin_bridges, {nic.bridge: mtu}),
        (*SET, nic.tap, "down", "mtu", str(mtu)),
        # This has no effect on a port of that bridge, which thus keeps all its settings.
        (*SET, nic.tap, "master", nic.bridge),
        *([(*SET, nic.tap, "type", "bridge_slave", *flags)] if flags else ()),
        (*SET, nic.tap, "up"),
    ]


def _require_known_port(restrictions: list[str] | None) -> None:
    """Raise OSError if a new port could be less restricted than the lost one."""
    hooks = (path for name in ("qemu", "network") for path in HOOK_DIRECTORY.glob(f"{name}*"))
    if restrictions is None and any(path.is_file() or any(path.iterdir()) for path in hooks):
        raise OSError("a libvirt hook may have restricted the port: stop and start the VM")
    if _OWN_VLANS in (restrictions or ()):
        raise OSError("the port had its own VLANs: stop and start the VM")


def _require_lock(host: Snapshot, nic: Nic) -> None:
    """Check the VIF lock again, because the wait for the frame filter may have taken long."""
    if nic.binding and not Snapshot(cache=host.cache).is_locked(nic):
        raise OSError("the VIF lock is not in force")
