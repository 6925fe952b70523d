"""Reads the attributes of a VM, without the changes that the pool makes automatically."""

import time
from typing import Final

from shared.settings.definitions import LOGIN_USER, STATIC_ADDRESS, settings_of
from shared.settings.schedule_settings import SCHEDULE_KEYS
from vmpool.client.addresses import routable_addresses
from vmpool.client.errors import OperationError, ignore_deleted
from vmpool.client.pool_client import NULL
from vmpool.client.restarts import pending_restarts
from vmpool.client.tables import read_tables
from vmpool.client.vm_record import is_ordinary_vm
from vmpool.provider.disks import Disks, own_disks, ownership, warn_of_detached_disks
from vmpool.provider.schema import State
from vmpool.provider.session import Session

MIB: Final = 1 << 20
RUNNING, HALTED = "running", "halted"
SECURE_BOOT: Final = "uefi-secure"
HA_PRIORITIES: Final = {"restart": "restart", "best-effort": "best-effort", "off": ""}
TEXT_FIELDS: Final = {"name": "name_label", "description": "name_description"}
SETTINGS: Final = {setting.key: setting for setting in settings_of("VM")}
POLL_INTERVAL_S: Final = 1.0
# An installation writes the other two, so a configuration does not usually have them.
_IMPORTED_SETTINGS: Final = SETTINGS.keys() - {LOGIN_USER.key, STATIC_ADDRESS.key}


def read_vm(session: Session, ref: str, state: State) -> State:
    """Return the current attributes. A pending change counts as made."""
    record = guest_record(session, ref)
    disks, vifs = own_disks(session, ref, state), vifs_of(session, ref)
    warn_of_detached_disks(session, state, disks)
    pending, settings = record["pending_changes"], record["other_config"]
    keys = (state["settings"] or ()) if state else _IMPORTED_SETTINGS
    return {
        **{name: record[field] for name, field in TEXT_FIELDS.items()},
        "cpus": int(pending.get("VCPUs", record["VCPUs_at_startup"])),
        "memory_mib": int(pending.get("memory", record["memory_static_max"])) // MIB,
        "firmware": _firmware(record),
        "tags": sorted(record["tags"]),
        "ha": record["ha_restart_priority"] or "off",
        "settings": {key: settings[key] for key in keys if key in settings},
        "power_state": _power_state(session, ref, record, state),
        "disks": {
            device: {"size_gib": x.size_gib, "sr": session.call("SR.get_uuid", x.vdi["SR"])}
            for device, x in disks.items()
            if x.is_writable
        },
        "nics": {
            device: {
                "network": session.call("network.get_uuid", x["network"]),
                "mac": x["MAC"],
                "security_groups": x.get("security_groups", []),
            }
            for device, x in vifs.items()
        },
        "addresses": _addresses(session, record),
        "pending_changes": _pending_changes(session, record, state, disks=disks, vifs=vifs),
        **ownership(disks),
    }


def guest_record(session: Session, ref: str) -> State:
    """Return a VM's record, or raise `OperationError` if it is not an ordinary VM."""
    record: State = session.call("VM.get_record", ref)
    if not is_ordinary_vm(record):
        raise OperationError(
            f"{record['name_label']} ({record['uuid']}) is a template, snapshot, replica or other "
            "object of the pool, which vmpool_vm cannot manage. If it is in the state, remove it "
            "with `tofu state rm`"
        )
    return record


def vifs_of(session: Session, vm: str) -> dict[str, State]:
    """Return the records of a VM's NICs by device number, each with the additional key `ref`."""
    refs = session.call("VM.get_VIFs", vm)
    return {x["device"]: x for x in (session.call("VIF.get_record", r) | {"ref": r} for r in refs)}


def firmware_fields(record: State, firmware: str) -> State:
    """Return the maps of a VM's record with this firmware."""
    is_secure = firmware == SECURE_BOOT
    kind = "uefi" if is_secure else firmware
    return {
        "HVM_boot_params": record["HVM_boot_params"] | {"firmware": kind},
        "platform": record["platform"] | {"secureboot": str(is_secure).lower()},
    }


def _firmware(record: State) -> str:
    if record["HVM_boot_params"].get("firmware") != "uefi":
        return "bios"
    is_secure = record["platform"].get("secureboot", "").lower() in {"true", "1"}
    return SECURE_BOOT if is_secure else "uefi"


def _power_state(session: Session, ref: str, record: State, state: State) -> str:
    """Return the VM's power state, or the recorded one while the pool decides on it."""
    actual, recorded = str(record["power_state"]).lower(), state.get("power_state") or RUNNING
    is_automatic = actual != recorded and (
        any(record["other_config"].get(key) for key in SCHEDULE_KEYS["VM"])
        or (state and record["current_operations"])
        or "start" in record["blocked_operations"]  # as after a failover to another site
        or (actual != RUNNING and _is_being_restarted(session, ref, record))
    )
    return recorded if is_automatic else actual


def _is_being_restarted(session: Session, ref: str, record: State) -> bool:
    """Return whether the pool will start a VM, or has begun to since `record` was read."""
    hosts = read_tables(session, {"host": ("failback_VMs",)})["host"].values()
    if ref in pending_restarts(session) or any(ref in x["failback_VMs"] for x in hosts):
        return True
    now = session.call("VM.get_record", ref)
    return any(now[field] != record[field] for field in ("power_state", "current_operations"))


def current_boot(session: Session, record: State) -> str:
    """Return a text that changes with each boot of a VM."""
    return f"booted {session.call('VM_metrics.get_start_time', record['metrics'])}"


def _pending_changes(
    session: Session, record: State, state: State, *, disks: Disks, vifs: dict[str, State]
) -> dict[str, str]:
    """Return the changes that take effect at the next boot of a VM that is not halted.

    The pool knows only the pending size. The others are recorded in the state until they end.
    """
    if record["power_state"] == "Halted":
        return {}
    devices = {f"disk {key}": x.vbd for key, x in disks.items()}
    devices |= {f"nic {key}": x for key, x in vifs.items()}
    return {**record["pending_changes"]} | {
        key: value
        for key, value in (state.get("pending_changes") or {}).items()
        if (key in devices and not devices[key]["currently_attached"])
        or (key == "firmware" and value == current_boot(session, record))
    }


def _addresses(session: Session, record: State) -> list[str]:
    networks = {}
    if record["guest_metrics"] != NULL:
        with ignore_deleted():
            networks = session.call("VM_guest_metrics.get_networks", record["guest_metrics"])
    return routable_addresses(record, networks)


def wait_for_address(session: Session, ref: str, timeout_s: int) -> None:
    """Wait until a VM has an address. An error would taint the VM, so a timeout only warns."""
    deadline = time.monotonic() + timeout_s
    while timeout_s and not _addresses(session, record := session.call("VM.get_record", ref)):
        if time.monotonic() > deadline or session.interrupted.wait(POLL_INTERVAL_S):
            session.warnings.append(
                f"{record['name_label']} has not reported an address. It needs DHCP and the QEMU "
                f"guest agent: check its boot with `vmpool vm console {record['uuid']}`."
            )
            return
