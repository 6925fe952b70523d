"""Hot-plugs memory and VCPUs, and brings them online through the guest agent.

The conventions of actions.py apply. Many Linux distributions leave new CPUs and memory offline.
"""

import json
from typing import Any, Final

import libvirt
import libvirt_qemu

from host_agent.core.domains.hotplug import (
    OnlineResources,
    dimm_xml,
    memory_size,
    parse_block_size,
    parse_units,
)
from host_agent.core.domains.xml import read_metadata
from host_agent.core.guest_agent.responses import is_agent_connected
from host_agent.shell.libvirt.guest import GUEST_AGENT_TIMEOUT_S
from shared.protocol.hotplug import GrowDomain, assert_vcpus_fit

_LIVE: Final = 1


def grow(domain: Any, growth: GrowDomain) -> None:
    """Plug in the memory and the VCPUs that the running domain lacks.

    Raises:
        OperationNotAllowed: the domain has no headroom for them.
    """
    xml = domain.XMLDesc(0)
    metadata = read_metadata(xml)
    assert metadata is not None, "only vmpool's domains are changed"
    config = metadata.config
    if growth.memory:
        if dimm := dimm_xml(xml, config, growth.memory):
            domain.attachDeviceFlags(dimm, _LIVE)
        domain.setMemoryFlags(domain.maxMemory(), _LIVE)
    if growth.vcpus > domain.info()[3]:
        assert_vcpus_fit(growth.vcpus, max(config.vcpus_max, config.vcpus_limit))
        domain.setVcpusFlags(growth.vcpus, _LIVE)


def bring_online(domain: Any) -> OnlineResources:
    """Ask the guest agent to bring all CPUs and memory online, and return what is online then."""
    if not is_agent_connected(domain.XMLDesc(0)):
        return OnlineResources()
    vcpus = _online_units(domain, "vcpus", argument="vcpus", key="logical-id")
    size = parse_block_size(_execute(domain, "guest-get-memory-block-info"))
    if not size:
        return OnlineResources(vcpus=vcpus)
    blocks = _online_units(domain, "memory-blocks", argument="mem-blks", key="phys-index")
    return OnlineResources(memory=None if blocks is None else blocks * size, vcpus=vcpus)


def bring_dimms_online(domain: Any) -> None:
    """Bring the memory of a domain with DIMMs online, which a reboot of the guest can undo."""
    xml = domain.XMLDesc(0)
    metadata = read_metadata(xml)
    if metadata and memory_size(xml, metadata.config) > metadata.config.memory_static_max:
        _online_units(domain, "memory-blocks", argument="mem-blks", key="phys-index")


def _online_units(domain: Any, kind: str, *, argument: str, key: str) -> int | None:
    """Bring the guest's offline CPUs or memory blocks online, and return the number online.

    `kind` is the suffix of the guest agent's commands. The result is None without a valid response.
    """
    units = parse_units(_execute(domain, f"guest-get-{kind}"), key)
    if units and not all(units.values()):
        offline = [{key: number, "online": True} for number, is_on in units.items() if not is_on]
        _execute(domain, f"guest-set-{kind}", {argument: offline})
        units = parse_units(_execute(domain, f"guest-get-{kind}"), key)
    return None if units is None else sum(units.values())


def _execute(domain: Any, command: str, arguments: dict[str, object] | None = None) -> str:
    """Return the guest agent's JSON response to a command, or "" if the command fails."""
    request = json.dumps({"execute": command, "arguments": arguments or {}})
    try:
        return str(libvirt_qemu.qemuAgentCommand(domain, request, GUEST_AGENT_TIMEOUT_S, 0))
    except libvirt.libvirtError, UnicodeError, SystemError:
        return ""
