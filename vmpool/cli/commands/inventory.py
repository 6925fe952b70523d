"""`vmpool inventory`: prints the VMs in the format of an Ansible inventory script.

Ansible evaluates templates in an inventory on the administrator's computer. Of a guest's reports,
only valid IP addresses are therefore used, and the texts that users choose are marked as unsafe.

All VMs with an ambiguous name get their UUID as a suffix, so a new VM cannot take over another's
variables. A VM without an address gets one that cannot be resolved, or Ansible would connect to any
machine of that name.

See docs/design/api.md#the-provider-and-the-inventory.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final

import typer

from shared.xenapi.tags import tag_levels
from shared.xenapi.vm_keys import LOGIN_USER_KEY
from vmpool.client.addresses import routable_addresses
from vmpool.client.errors import NotFound
from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.tables import Records, read_tables
from vmpool.client.vm_record import KIND_FIELDS, is_ordinary_vm

_VM_FIELDS: Final = ("uuid", "name_label", "power_state", "resident_on", "tags", "other_config")
TABLES: Final = {
    "vm": (*_VM_FIELDS, "guest_metrics", *KIND_FIELDS),
    "vm_guest_metrics": ("networks",),
    "host": ("name_label",),
}
# The names that Ansible gives a meaning, and those that could equal another name with its UUID.
_RESERVED: Final = re.compile(
    r"|all|ungrouped|localhost|127\.0\.0\.1|.*_[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
)
_USER: Final = re.compile(r"\w[\w.@-]*", re.ASCII)
# Each level's group repeats the outer levels, so one user's tag could take gigabytes.
TAG_LEVELS_MAX: Final = 10


def inventory(
    context: typer.Context,
    *,
    is_list: Annotated[bool, typer.Option("--list", help="Print all VMs (the default).")] = False,
    host: Annotated[
        str, typer.Option(metavar="VM", help="Print the variables of the VM with this name.")
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """Print an Ansible inventory of the VMs, grouped by tag, host and power state."""
    with pool_session(context) as client:
        result = build_inventory(read_tables(client, TABLES))
    if host and not is_list:
        if host not in result["_meta"]["hostvars"]:
            raise NotFound(f"the inventory has no VM {host!r}: see `vmpool inventory --list`")
        result = result["_meta"]["hostvars"][host]
    if as_json:
        Terminal(is_json=True).print_json(result)
    else:  # Ansible cannot pass --json, and expects errors as text.
        typer.echo(json.dumps(result, indent=2))


def build_inventory(tables: Mapping[str, Records]) -> dict[str, Any]:
    """Return the groups and variables of the VMs. `tables` has the fields in TABLES."""
    vms = [vm for vm in tables["vm"].values() if is_ordinary_vm(vm)]
    hosts = {ref: host["name_label"] for ref, host in tables["host"].items()}
    groups = [{*_groups(vm, hosts.get(vm["resident_on"], ""))} for vm in vms]
    names = [re.sub(r"[^\w.-]|^[.-]", "_", vm["name_label"]) for vm in vms]
    # In a pattern, a VM with the name of a group would take the place of that group.
    uses = Counter([*names, *{group for each in groups for group in each}])
    members, variables = defaultdict[str, list[str]](list), {}
    for vm, label, own_groups in zip(vms, names, groups, strict=True):
        name = f"{label}_{vm['uuid']}" if uses[label] > 1 or _RESERVED.fullmatch(label) else label
        networks = tables["vm_guest_metrics"].get(vm["guest_metrics"], {}).get("networks", {})
        variables[name] = _variables(vm, routable_addresses(vm, networks))
        for group in own_groups:
            members[group].append(name)
    listed = {group: {"hosts": sorted(members[group])} for group in sorted(members)}
    return {**listed, "_meta": {"hostvars": variables}}


def _groups(vm: Mapping[str, Any], host: str) -> Iterator[str]:
    """Yield the groups of a VM. The tag web/test also counts as web, as in `vm list --tag`."""
    paths = [tag_levels(tag)[:TAG_LEVELS_MAX] for tag in vm["tags"]]
    names = [f"tag_{'_'.join(path[: n + 1])}" for path in paths for n in range(len(path))]
    for name in (f"power_{vm['power_state'].lower()}", *([f"host_{host}"] if host else []), *names):
        yield re.sub(r"\W", "_", name)


def _variables(vm: Mapping[str, Any], addresses: list[str]) -> dict[str, Any]:
    user = vm["other_config"].get(LOGIN_USER_KEY, "")
    return {
        # Without this variable, Ansible would connect to any machine that has the VM's name.
        "ansible_host": addresses[0] if addresses else "no-address.invalid",
        **({"ansible_user": user} if _USER.fullmatch(user) else {}),
        "vmpool_addresses": addresses,
        "vmpool_uuid": vm["uuid"],
        "vmpool_name": {"__ansible_unsafe": vm["name_label"]},
        "vmpool_tags": [{"__ansible_unsafe": tag} for tag in vm["tags"]],
    }
