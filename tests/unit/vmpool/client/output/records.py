"""Records of VMs and hosts, and the text that the CLI prints for them."""

import io
from typing import Any

from rich.console import Console

NULL = "OpaqueRef:NULL"
MIB = 2**20


def vm_of(name: str, host: str = NULL, **members: Any) -> dict[str, Any]:
    plain: dict[str, Any] = {
        "uuid": f"{name}-uuid",
        "name_label": name,
        "power_state": "Halted" if host == NULL else "Running",
        "resident_on": host,
        "scheduled_to_be_resident_on": NULL,
        "is_control_domain": False,
        "is_a_template": False,
        "is_a_snapshot": False,
        "VCPUs_max": "2",
        "memory_static_max": str(96 * MIB),
        "current_operations": {},
    }
    return {**plain, **members}


def host_of(name: str) -> dict[str, Any]:
    return {
        "uuid": f"{name}-uuid",
        "name_label": name,
        "address": "",
        "enabled": True,
        "metrics": f"m-{name}",
        "resident_VMs": [],
        "is_unreachable": False,
        "is_unresponsive": False,
        "conditions": {},
        "has_watchdog": True,
        "pending_power_action": "",
    }


HOSTS = {"h1": host_of("alive"), "h2": host_of("dead"), "h3": host_of("unheard-of")}


def printed(renderable: Any, width: int = 120) -> str:
    console = Console(file=io.StringIO(), width=width, markup=False, highlight=False)
    console.print(renderable)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()
