"""The properties of an OVF file, from which an appliance takes its address or first password.

DMTF DSP0243 defines them in section 9.5. Any value may be a password, so no message quotes one.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Final
from xml.etree.ElementTree import Element

from pool_master.shell.transfers.ovf import OvfError, OvfProperty, OvfVm

KEYS_LISTED_MAX: Final = 30
_REFERENCE: Final = re.compile(r"\$\{([^{}]+)\}")
_INTEGER_TYPE: Final = re.compile(r"([us])int(8|16|32|64)")
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,20}")
_REAL: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_LENGTH_LIMIT: Final = re.compile(r"(Min|Max)Len\((\d{1,9})\)")
_VALUE_MAP: Final = re.compile(r"ValueMap\s*\{([^{}]*)\}")
_CHOICE: Final = re.compile(r'"([^"]*)"|([^\s,"]+)')


def read_properties(envelope: Element, system: Element, option: str) -> Iterator[OvfProperty]:
    """Yield the properties of a VM's parent collection and its own, for a deployment option."""
    parents = (x for x in envelope.iter("VirtualSystemCollection") if system in x)
    sizes = {x.get("capacity", "").strip() for x in envelope.iterfind("DiskSection/Disk")}
    for section in chain.from_iterable(x.iterfind("ProductSection") for x in (*parents, system)):
        for each in section.iterfind("Property"):
            parts = (section.get("class"), each.get("key"), section.get("instance"))
            values = (x for x in each if option in x.get("configuration", "").split())
            is_configurable = each.get("userConfigurable") in {"true", "1"}
            yield OvfProperty(
                key=".".join(filter(None, parts)),
                value=next(values, each).get("value", ""),
                type=each.get("type", ""),
                qualifiers=each.get("qualifiers", ""),
                is_configurable=is_configurable and f"${{{each.get('key')}}}" not in sizes,
            )


def with_properties(vms: Sequence[OvfVm], given: Mapping[str, str]) -> list[OvfVm]:
    """Return the VMs with their `environment`, and with the omitted properties in `left_out`.

    A `given` value applies to each VM that has its key.

    Raises:
        OvfError: A key is unknown, a value is invalid, or the guest could not read it.
    """
    keys = dict.fromkeys(x.key for vm in vms for x in vm.properties if x.is_configurable)
    if given.keys() - keys:
        # A mistyped entry may be a password, so its key is not quoted either.
        raise OvfError(
            f"an OVF property cannot be set. The file offers {list_keys([*keys]) or 'none'}"
        )
    return [_with_environment(vm, given) if vm.properties else vm for vm in vms]


def _with_environment(vm: OvfVm, given: Mapping[str, str]) -> OvfVm:
    settable = [each for each in vm.properties if each.is_configurable]
    chosen = {x.key: _validate(x, given[x.key]) for x in settable if x.key in given}
    if chosen and vm.transports and "iso" not in vm.transports:
        raise OvfError(
            f"{vm.name} reads its OVF properties only through {', '.join(vm.transports)}, and not "
            "from a CD: import it without properties, and configure it on its console"
        )
    if not (vm.disks and (chosen or "iso" in vm.transports)):
        omitted = f"the OVF properties {list_keys([each.key for each in vm.properties])}"
        return replace(vm, left_out=(*vm.left_out, omitted))
    values = {"vm.name": vm.name}
    for each in vm.properties:  # A VM's default can refer to a property of its collection.
        reference = _REFERENCE.fullmatch(each.value)
        values[each.key] = chosen.get(
            each.key, values.get(reference[1], "") if reference else each.value
        )
    if unset := [x.key for x in settable if not values[x.key] and x.key not in chosen]:
        vm = replace(
            vm, left_out=(*vm.left_out, f"values for the OVF properties {list_keys(unset)}")
        )
    return replace(vm, environment=tuple((x.key, values[x.key]) for x in vm.properties))


def _validate(declared: OvfProperty, value: str) -> str:
    """Return a user's value as the guest gets it, or raise OvfError if its declaration forbids it."""
    if expected := _expectation(declared, value):
        raise OvfError(f"the OVF property {declared.key} must be {expected}")
    if declared.type != "boolean":
        return value
    # Appliances compare with the spelling of their default, and VMware writes True and False.
    return value.lower() if declared.value.islower() else value.capitalize()


def _expectation(declared: OvfProperty, value: str) -> str:
    """Describe the valid values if `value` is not one of them. Otherwise, return ""."""
    if declared.type == "boolean" and value.lower() not in {"true", "false"}:
        return "true or false"
    if declared.type.startswith("real") and not _REAL.fullmatch(value):
        return "a number"
    if kind := _INTEGER_TYPE.fullmatch(declared.type):
        count = 1 << int(kind[2])
        valid = range(count) if kind[1] == "u" else range(-count // 2, count // 2)
        if not (_INTEGER.fullmatch(value) and int(value) in valid):
            return f"a whole number from {valid[0]} to {valid[-1]}"
    for end, limit in _LENGTH_LIMIT.findall(declared.qualifiers):
        if len(value) < int(limit) if end == "Min" else len(value) > int(limit):
            return f"at {'least' if end == 'Min' else 'most'} {limit} characters long"
    listed = _VALUE_MAP.search(declared.qualifiers)
    choices = [*map("".join, _CHOICE.findall(listed[1]))] if listed else [value]
    return "" if value in choices else f"one of {list_keys(choices)}"


def list_keys(words: Sequence[str]) -> str:
    """Return the words for a message, of limited number and length."""
    more = len(words) - KEYS_LISTED_MAX
    return ", ".join(x[:100] for x in words[:KEYS_LISTED_MAX]) + f" and {more} more" * (more > 0)
