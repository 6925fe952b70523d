"""The differences between xe and the API in method names, parameter names and defaults."""

from collections.abc import Callable
from typing import Final

from vmpool.cli.xe.arguments import Arguments

# The API method of each verb that has a different name in xe.
VERBS: Final[dict[str, str]] = {
    "vm-reset-powerstate": "power_state_reset",
    "snapshot-revert": "revert",
    "snapshot-clone": "clone",
    "snapshot-copy": "copy",
    "snapshot-destroy": "destroy",
    "template-clone": "clone",
    "vm-memory-limits-set": "set_memory_limits",
    "vm-memory-static-range-set": "set_memory_static_range",
    "vm-memory-dynamic-range-set": "set_memory_dynamic_range",
    "vm-memory-set": "set_memory",
    "vm-vcpu-hotplug": "set_VCPUs_number_live",
    "host-forget": "destroy",
    "pool-ha-enable": "enable_ha",
    "pool-ha-disable": "disable_ha",
    "pool-vlan-create": "create_VLAN_from_PIF",
}
# The VM commands that also accept a template.
ALSO_TEMPLATES: Final = (
    "vm-clone",
    "vm-copy",
    "vm-memory-limits-set",
    "vm-memory-static-range-set",
    "vm-memory-dynamic-range-set",
    "vm-memory-set",
)
_NEW_NAME: Final = {"new-name-label": "new-name", "new-name-description": "name-description"}
_NEW_DISK_NAME: Final = _NEW_NAME | {"new-name-label": "name-label"}
# The API parameter for each xe argument that has a different name, by method.
KEYS: Final[dict[str, dict[str, str]]] = {
    "VM.clone": _NEW_NAME,
    "VM.clone_live": _NEW_NAME,
    "VM.copy": _NEW_NAME,
    "VM.snapshot": {**_NEW_NAME, "ignore-vdi-uuids": "ignore-vdis"},
    "VM.snapshot_with_quiesce": _NEW_NAME,
    "VM.checkpoint": _NEW_NAME,
    "VM.start": {"paused": "start-paused"},
    "VM.start_on": {"paused": "start-paused", "on": "host"},
    "VM.resume_on": {"on": "host"},
    "VM.pool_migrate": {"host-name": "host"},
    "VM.set_memory": {"memory": "value"},
    "VM.set_VCPUs_number_live": {"new-vcpus": "nvcpu"},
    **dict.fromkeys(("VDI.clone", "VDI.copy", "VDI.snapshot"), _NEW_DISK_NAME),
    "VDI.resize": {"disk-size": "size"},
    "VBD.create": {"device": "userdevice"},
    "VLAN.create": {"pif-uuid": "tagged-pif", "pif": "tagged-pif", "vlan": "tag"},
    "Bond.create": {"pif-uuids": "members"},
    "host.evacuate": {"batch-size": "evacuate-batch-size"},
    "pool.enable_ha": {"heartbeat-sr-uuids": "heartbeat-srs", "ha-config": "configuration"},
}
# The defaults that xe supplies, by method.
DEFAULTS: Final[dict[str, dict[str, str]]] = {
    "pool.enable_ha": {"heartbeat-srs": ""},
    "SR.create": {"physical-size": "0", "name-description": "", "content-type": ""},
    "SR.introduce": {"name-description": "", "content-type": ""},
    "VDI.create": {"type": "user", "sharable": "false", "read-only": "false"},
    "VBD.create": {
        "vdi-uuid": "",
        "bootable": "false",
        "mode": "RW",
        "type": "Disk",
    },
}
# The arguments that xe accepts and that have no effect in vmpool, by method.
IGNORED: Final = {
    "VDI.resize": ("online",),
    "VM.power_state_reset": ("force",),
    "pool.eject": ("force",),
}


def _on_host(method: str) -> Callable[[Arguments], tuple[str, Arguments]]:
    """Return a function that maps xe arguments to (API method name, unchanged arguments).

    The name is `<method>_on` if on= is given, and otherwise `method`.
    """
    return lambda given: (f"{method}_on" if "on" in given.values else method, given)


def _by_force(forced: str, otherwise: str) -> Callable[[Arguments], tuple[str, Arguments]]:
    """Return a function that maps xe arguments to (API method name, remaining arguments).

    The name is `forced` with --force, and `otherwise` without it. force= and timeout= are removed.
    """
    return lambda given: (
        forced if given.is_set("force") else otherwise,
        given.without("force", "timeout"),
    )


def _migrate(given: Arguments) -> tuple[str, Arguments]:
    """Return ("pool_migrate", arguments), with the migration flags moved into `options`.

    These are live=, force=, compress=, copy=, and a network's UUID as network-uuid= or
    remote-network=. An explicit options:KEY=VALUE takes precedence.
    """
    words = ("live", "force", "compress", "copy")
    options = {key: value for key, value in given.values.items() if key in words}
    networks = ("network-uuid", "remote-network")
    options.update(("network", given.values[key]) for key in networks if key in given.values)
    options.update(given.members.get("options", {}))
    return "pool_migrate", given.without(*words, *networks).with_members("options", options)


def _memory_target(given: Arguments) -> tuple[str, Arguments]:
    """Select `set_memory_dynamic_range`, with target= as both minimum and maximum."""
    target = given.require("target")
    return "set_memory_dynamic_range", given.without("target").with_defaults(
        {"min": target, "max": target}
    )


def _vbd_create(given: Arguments) -> tuple[str, Arguments]:
    is_empty = not (given.values.get("vdi-uuid") or given.values.get("vdi"))
    return "create", given.with_defaults({"empty": str(is_empty).lower()})


def _vif_create(given: Arguments) -> tuple[str, Arguments]:
    is_random = given.values.get("mac") == "random"
    return "create", given.without("mac") if is_random else given


# The verbs whose API method or parameters depend on the arguments. Each chooser returns the
# method's name and the adjusted arguments.
CHOICES: Final[dict[str, Callable[[Arguments], tuple[str, Arguments]]]] = {
    "vm-start": _on_host("start"),
    "vm-resume": _on_host("resume"),
    "vm-shutdown": _by_force("hard_shutdown", "clean_shutdown"),
    "vm-reboot": _by_force("hard_reboot", "clean_reboot"),
    "vm-migrate": _migrate,
    "vm-memory-target-set": _memory_target,
    "vbd-create": _vbd_create,
    "vif-create": _vif_create,
    "vbd-unplug": _by_force("unplug_force", "unplug"),
    "vif-unplug": _by_force("unplug_force", "unplug"),
}
