"""Domain XML for memory hot-plug, and the guest agent's lists of memory blocks and CPUs.

Memory is added as DIMMs. QEMU maps a DIMM only when it is plugged in, so the empty slots give the
guest no access to host memory (I8, docs/design/guests.md#sizes).

DIMM slots give the guest a NUMA cell, for which Linux sets 64 MiB aside, so guests below 256 MiB
get none. The slots must fit 39 address bits.
"""

import json
from dataclasses import dataclass
from itertools import count
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from shared.protocol.hotplug import MEMORY_SLOTS, MIB, dimm_size
from shared.protocol.messages import DomainConfig

_KIB: Final = 1024
# More entries than a guest with the largest headroom has memory blocks.
_UNITS_MAX: Final = 8192
_NUMBER_MAX: Final = 1 << 40


def add_memory_slots(domain: Element, config: DomainConfig) -> None:
    """Add empty DIMM slots to a QEMU domain that has a `memory_limit`.

    Memory hot-plug requires a NUMA topology, so the domain gets one cell with all its VCPUs.
    """
    if not config.memory_limit:
        return
    limit = SubElement(domain, "maxMemory", slots=str(MEMORY_SLOTS), unit="b")
    limit.text = str(config.memory_limit)
    cpu = domain.find("cpu")
    cpu = SubElement(domain, "cpu") if cpu is None else cpu
    cpus = f"0-{int(domain.findtext('vcpu', '1')) - 1}"
    memory = str(config.memory_static_max)
    SubElement(SubElement(cpu, "numa"), "cell", id="0", cpus=cpus, memory=memory, unit="b")


def memory_size(xml: str, config: DomainConfig) -> int:
    """Return a domain's boot memory plus its DIMMs in bytes, or 0 if it has no DIMM slots.

    The boot memory is that of the NUMA cells, because `config` may come from another pool. `config`
    only undoes libvirt's rounding to whole MiB.
    """
    if not config.memory_limit:
        return 0
    domain = defusedxml.ElementTree.fromstring(xml)
    if domain.find("maxMemory") is None:
        return 0
    boot = sum(int(cell.get("memory", 0)) * _KIB for cell in domain.iterfind("cpu/numa/cell"))
    if 0 < boot - config.memory_static_max < MIB:
        boot = config.memory_static_max
    sizes = domain.iterfind("devices/memory/target/size")
    return boot + sum(int(size.text or 0) * _KIB for size in sizes)


def dimm_xml(xml: str, config: DomainConfig, wanted: int) -> str:
    """Return the DIMM that grows a domain to `wanted` bytes, or "" if it has that much memory.

    The DIMM names its slot. If a repeated command overtakes a delayed one, the second fails instead
    of adding the memory twice.

    Raises:
        OperationNotAllowed: the domain has no headroom for the DIMM.
    """
    current = memory_size(xml, config)
    addresses = defusedxml.ElementTree.fromstring(xml).iterfind("devices/memory/address")
    used = [address.get("slot") for address in addresses]
    limit = config.memory_limit if current else 0
    size = dimm_size(current or config.memory_static_max, wanted, limit=limit, slots_used=len(used))
    if not size:
        return ""
    dimm = Element("memory", model="dimm")
    target = SubElement(dimm, "target")
    SubElement(target, "size", unit="KiB").text = str(size // _KIB)
    SubElement(target, "node").text = "0"
    slot = next(str(number) for number in count() if str(number) not in used)
    SubElement(dimm, "address", type="dimm", slot=slot)
    return tostring(dimm, encoding="unicode")


@dataclass(frozen=True, slots=True)
class OnlineResources:
    """The memory (bytes) and the CPUs that a guest uses. None if its agent does not report them."""

    memory: int | None = None
    vcpus: int | None = None


def parse_units(response: str, key: str) -> dict[int, bool] | None:
    """Return whether each CPU or memory block is online, by number; None for an invalid response.

    `response` is the guest agent's JSON, which is untrusted. `key` names an entry's number.
    """
    entries = _returned(response)
    if not isinstance(entries, list) or not 0 < len(entries) <= _UNITS_MAX:
        return None
    if not all(isinstance(entry, dict) and _is_number(entry.get(key)) for entry in entries):
        return None
    return {entry[key]: entry.get("online") is True for entry in entries}


def parse_block_size(response: str) -> int | None:
    """Return the size in bytes from a response to `guest-get-memory-block-info`, or None."""
    info = _returned(response)
    size = info.get("size") if isinstance(info, dict) else None
    return size if _is_number(size) else None


def _returned(response: str) -> object:
    try:
        parsed = json.loads(response)
    except ValueError, RecursionError:
        return None
    return parsed.get("return") if isinstance(parsed, dict) else None


def _is_number(value: object) -> bool:
    return isinstance(value, int) and 0 <= value <= _NUMBER_MAX
