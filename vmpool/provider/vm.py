"""The resource `vmpool_vm`: its attributes, and the checks of its plan.

No argument replaces a VM. A configuration asks for that with `replace_triggered_by`.
"""

from typing import Final

from shared.limits.spellings import normalize_mac
from shared.schedules.recurrence import normalize_recurrence, split_zone
from shared.settings.schedule_settings import SCHEDULE_KEYS
from vmpool.client.errors import UsageError, ignore_deleted
from vmpool.client.lookup import NAMES_MAX
from vmpool.client.object_settings import parse_settings
from vmpool.provider.disks import OWNERSHIP, uninstall_with_own_disks
from vmpool.provider.image import template_record
from vmpool.provider.schema import (
    BOOL,
    IDENTITY,
    NUMBER,
    STRING,
    STRING_LIST,
    STRING_MAP,
    STRING_SET,
    UNKNOWN,
    Attribute,
    Change,
    Resource,
    State,
    changed,
    is_known,
    is_same_id,
    is_same_set,
    known,
)
from vmpool.provider.session import Session
from vmpool.provider.vm_creation import check_image_disks, create_vm
from vmpool.provider.vm_state import (
    HA_PRIORITIES,
    HALTED,
    RUNNING,
    SECURE_BOOT,
    guest_record,
    read_vm,
)
from vmpool.provider.vm_update import update_vm

_POSITIVE: Final = range(1, 1 << 30)
_HARDWARE: Final = {"cpus", "memory_mib", "firmware", "disks", "nics", "power_state"}
_DISK: Final = {
    "size_gib": Attribute(NUMBER, is_required=True, allowed=_POSITIVE),
    "sr": Attribute(STRING, Change.IGNORE),  # A migration moves the disk.
}
_NIC: Final = {
    "network": Attribute(STRING, is_required=True, is_same=is_same_id),
    "mac": Attribute(STRING, spelling=normalize_mac, is_same=is_same_id),
    "security_groups": Attribute(STRING_SET, is_same=is_same_set),
}
_CLOUD_INIT: Final = {
    **{x: Attribute(STRING, default=None) for x in ("user_data", "network_config", "password")},
    **{x: Attribute(STRING, default=None) for x in ("user", "address", "gateway")},
    **{x: Attribute(STRING_LIST, default=None) for x in ("ssh_keys", "dns")},
    "guest_agent": Attribute(BOOL, default=None),
}


def _review(session: Session, prior: State, config: State, plan: State) -> None:
    settings = known(config.get("settings"), {})
    parse_settings("VM", [f"{key}={known(value, '')}" for key, value in settings.items()])
    if "" in settings.values():
        raise UsageError("a setting is empty: omit it to use its default")
    if not prior:
        _review_creation(session, plan)
        return
    changes = changed(prior, plan).keys()
    if "disks" in changes:
        plan |= dict.fromkeys(OWNERSHIP, UNKNOWN)
        _review_disks(session, prior, known(plan["disks"], prior["disks"]))
    may_reboot = plan["allow_reboot"] and plan["power_state"] == RUNNING
    if changes & _HARDWARE or (may_reboot and prior["pending_changes"]):
        plan["pending_changes"] = UNKNOWN
        if plan["allow_reboot"] or changes & {"nics", "power_state"}:
            plan["addresses"] = UNKNOWN
    given = config.get("cloud_init")
    if prior["image"] and given and is_known(given) and changed(prior["cloud_init"], given):
        session.warnings.append(
            f"The changed cloud_init has no effect on the existing VM {prior['name']}. To delete "
            "the VM with its disks and create it again, use `tofu apply -replace`."
        )


def _review_creation(session: Session, plan: State) -> None:
    """Check what can be known now, because a replacement first deletes the old VM."""
    for devices, class_name in (("nics", "network"), ("disks", "SR")):
        for device in known(plan[devices], {}).values():
            if uuid := known(known(device, {}).get(class_name.lower())):
                session.ref(class_name, uuid)
    if known(plan["host"]):
        session.ref("host", plan["host"])
    if plan["image"] is not UNKNOWN:
        template = session.ref("VM", plan["image"])
        template_record(session, template)
        if plan["disks"] is not UNKNOWN:
            check_image_disks(session, template, plan["disks"])
    name = known(plan["name"])
    for ref in session.call("VM.get_by_name_label", name)[:NAMES_MAX] if name else ():
        with ignore_deleted():
            if not (other := session.call("VM.get_record", ref))["is_a_template"]:
                session.warnings.append(
                    f"A VM named {name} already exists. If an interrupted apply has left it outside "
                    f"the state, import it with `tofu import ADDRESS {other['uuid']}`."
                )


def _review_disks(session: Session, prior: State, planned: State) -> None:
    name, current = prior["name"], prior["disks"]
    for device, disk in current.items():
        size = disk["size_gib"]
        if device in planned:
            if known(known(planned[device], disk)["size_gib"], size) < size:
                raise UsageError(
                    f"the disk {device} of {name} has {size} GiB, and cannot shrink: set its "
                    f"size_gib to at least {size}"
                )
        elif device == min(current, key=int):
            raise UsageError(
                f"the first disk of {name} cannot be removed: add "
                f"`{device} = {{ size_gib = {size} }}` to disks"
            )
        else:
            session.warnings.append(f"This deletes the disk {device} of {name} with all its data.")
    if added := planned.keys() - current:
        free = session.call("VM.get_allowed_VBD_devices", session.ref("VM", prior["id"]))
        if taken := added - {*free}:
            raise UsageError(
                f"the device {min(taken)} of {name} is a CD drive, a cloud-init disk, or a disk "
                "that this resource neither created nor imported: use another number. To take over "
                "such a disk, remove the VM from the state with `tofu state rm`, and import it"
            )


def _are_same_settings(stored: State, given: State) -> bool:
    """Compare settings. The pool normalizes a time, and adds its time zone if there is none."""
    return stored.keys() == given.keys() and all(
        given[key] == value
        or (
            key in SCHEDULE_KEYS["VM"]
            and normalize_recurrence(given[key]) in {value, split_zone(value)[0]}
        )
        for key, value in stored.items()
    )


def _delete(session: Session, ref: str, state: State) -> None:
    guest_record(session, ref)
    uninstall_with_own_disks(session, ref, state)


VM: Final = Resource(
    class_name="VM",
    attributes={
        **IDENTITY,
        "name": Attribute(STRING, is_required=True, spelling=str.strip),
        "description": Attribute(STRING, default=""),
        "image": Attribute(STRING, Change.IGNORE, is_required=True, default=""),
        "host": Attribute(STRING, Change.IGNORE, default=""),
        "cloud_init": Attribute(
            _CLOUD_INIT, Change.IGNORE, is_sensitive=True, default=dict.fromkeys(_CLOUD_INIT)
        ),
        "cpus": Attribute(NUMBER, allowed=_POSITIVE),
        "memory_mib": Attribute(NUMBER, allowed=_POSITIVE),
        "firmware": Attribute(STRING, allowed=("bios", "uefi", SECURE_BOOT)),
        "disks": Attribute(_DISK, keys=range(255)),
        "nics": Attribute(_NIC, keys=range(16)),
        "tags": Attribute(
            STRING_SET, spelling=str.strip, is_same=lambda old, new: {*old} == {*new}
        ),
        "ha": Attribute(STRING, allowed=(*HA_PRIORITIES,)),
        "power_state": Attribute(STRING, allowed=(RUNNING, HALTED), default=RUNNING),
        "settings": Attribute(STRING_MAP, default={}, is_same=_are_same_settings),
        "allow_reboot": Attribute(BOOL, Change.OPTION, default=False),
        "wait_for_address_s": Attribute(NUMBER, Change.OPTION, allowed=range(86_401), default=0),
        "addresses": Attribute(STRING_LIST, Change.COMPUTED),
        "pending_changes": Attribute(STRING_MAP, Change.COMPUTED),
        **OWNERSHIP,
    },
    review=_review,
    create=create_vm,
    read=read_vm,
    update=update_vm,
    delete=_delete,
)
