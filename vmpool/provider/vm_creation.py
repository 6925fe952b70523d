"""Creates the VM of a `vmpool_vm` with one call of `VM.install`, and starts it."""

from threading import Lock
from typing import Final

from pool_master.core.rules.hardware.cloud_init import CloudInit
from pool_master.core.vm.cloning import DISKS_KEY
from shared.xenapi.vm_keys import CLOUD_INIT
from vmpool.client.cloud_init import encode_cloud_init
from vmpool.client.errors import Interrupted, UsageError
from vmpool.client.installation import Installation, install_vms
from vmpool.client.interfaces import networks_for
from vmpool.client.pool_client import NULL
from vmpool.provider.disks import GIB, Disks, attached_disks, own_disks, ownership
from vmpool.provider.image import template_record
from vmpool.provider.schema import UNKNOWN, State, known, to_fields
from vmpool.provider.session import Session
from vmpool.provider.vm_state import (
    HA_PRIORITIES,
    MIB,
    RUNNING,
    TEXT_FIELDS,
    firmware_fields,
    vifs_of,
    wait_for_address,
)

# The pool gives a seed disk the lowest free number, which the next disk of `disks` would want.
SEED_DEVICE: Final = "15"
# A halted VM reserves no memory. Concurrent installations would thus all choose the local SR of the
# same host, where only some of the VMs could start.
_PLACING: Final = Lock()


def create_vm(session: Session, plan: State) -> None:
    """Create the planned VM, and record its UUID and its disks in `plan`."""
    installation, is_started = _installation(session, plan), plan["power_state"] == RUNNING
    with _PLACING:
        if session.interrupted.is_set():
            raise Interrupted(f"{plan['name']} was not created, because the apply was interrupted")
        (ref,) = install_vms(session, session.progress, installation)
        plan["id"] = session.call("VM.get_uuid", ref)
        plan |= ownership(disks := own_disks(session, ref, {}))
        seed = next((x for x in disks.values() if CLOUD_INIT in x.vbd["other_config"]), None)
        if seed and SEED_DEVICE in session.call("VM.get_allowed_VBD_devices", ref):
            session.call("VBD.set_userdevice", seed.ref, SEED_DEVICE)
            disks[SEED_DEVICE] = disks.pop(seed.vbd["userdevice"])
            plan |= ownership(disks)
        if plan["tags"] is not UNKNOWN:
            _remove_inherited_tags(session, ref, plan, installation.template)
        if is_started:
            session.run("VM.start", ref, False, False)
    if is_started:
        wait_for_address(session, ref, plan["wait_for_address_s"])


def _remove_inherited_tags(session: Session, ref: str, plan: State, template: str) -> None:
    for tag in sorted({*session.call("VM.get_tags", ref)} - {*plan["tags"]}):
        if tag in session.call("VM.get_tags", template) and session.sees_all_vms():
            session.call("VM.remove_tags", ref, tag)
        else:
            session.warnings.append(
                f"{plan['name']} has the tag {tag} from this user's scope or from its image. Add "
                "it to `tags`, or the next apply tries to remove it."
            )


def check_image_disks(session: Session, template: str, planned: State) -> None:
    """Raise `UsageError` unless `planned` has each disk of the image, with at least its size."""
    for device, disk in attached_disks(session, template).items():
        size = known(planned[device], {}).get("size_gib") if device in planned else 0
        if disk.is_writable and known(size, disk.size_gib) < disk.size_gib:
            raise UsageError(
                f"the image's disk {device} has {disk.size_gib} GiB, and cannot shrink or be "
                f"omitted: set disks[{device}].size_gib to at least {disk.size_gib}"
            )


def _installation(session: Session, plan: State) -> Installation:
    template = session.ref("VM", plan["image"])
    source, disks = template_record(session, template), attached_disks(session, template)
    record, planned = _record(session, plan, source), known(plan["disks"], {})
    options = _storage_options(session, disks, planned, record.get("affinity", ""))
    return Installation(
        template=template,
        record=record,
        disks=_disk_entries(session, plan, source, disks),
        vifs=_vif_entries(session, template, plan["nics"]),
        options=options | {"assert_can_start": plan["power_state"] == RUNNING},
        cloud_init=_cloud_init(plan["cloud_init"], is_cloud_image=source.get("catalog_image")),
    )


def _record(session: Session, plan: State, template: State) -> State:
    fields = {"cpus": "VCPUs_at_startup", "tags": "tags", "settings": "other_config"}
    record = to_fields(plan, TEXT_FIELDS | fields)
    if known(plan["memory_mib"]):
        record["memory_static_max"] = plan["memory_mib"] * MIB
    if known(plan["firmware"]):
        # The pool merges the map into the clone's, whose hardware version may be later.
        record |= firmware_fields(template | {"platform": {}}, plan["firmware"])
    if known(plan["ha"]):
        record["ha_restart_priority"] = HA_PRIORITIES[plan["ha"]]
    if plan["host"]:
        record["affinity"] = session.ref("host", plan["host"])
    return record


def _storage_options(session: Session, image: Disks, planned: State, host: str) -> State:
    """Return the options that put the image's disks, and by default all others, into one SR."""
    chosen = {known(planned[device]["sr"]) for device in planned.keys() & image} - {None}
    current = [disk.vdi["SR"] for disk in image.values()]
    if len(chosen) > 1:
        raise UsageError("the disks of an image are copied together: give them the same sr")
    if chosen:
        sr = session.ref("SR", *chosen)
        return {"SR": sr, "full_copy": {*current} != {sr}}
    default = default_sr(session)
    if {*current} - {default} and _can_use_shared_default(session, host):
        return {"SR": default, "full_copy": True}
    # Without an SR, the pool may choose another host, but new disks go to the default SR.
    if not current or planned.keys() <= image.keys() or current[0] == default:
        return {}
    hosts = [session.call("PBD.get_host", x) for x in session.call("SR.get_PBDs", current[0])]
    return {"SR": current[0]} if not host or host in hosts else {}


def _can_use_shared_default(session: Session, host: str) -> bool:
    """Return whether the default SR is shared, and plugged on `host` (if empty, on any host)."""
    sr = session.call("SR.get_all_records").get(default_sr(session))
    if not sr or not sr["shared"]:
        return False
    pbds = (session.call("PBD.get_record", ref) for ref in sr["PBDs"])
    return any(pbd["currently_attached"] and host in {"", pbd["host"]} for pbd in pbds)


def default_sr(session: Session) -> str:
    """Return the reference of the pool's default SR, which may be null."""
    return str(session.call("pool.get_default_SR", *session.call("pool.get_all")))


def _disk_entries(session: Session, plan: State, template: State, image: Disks) -> list[State]:
    """Return the parameter `disks`. A default template describes disks instead of having them."""
    described = template["other_config"].get(DISKS_KEY, "").count("<disk ")
    inherited, entries = [*map(str, range(described)), *image], []
    for device, disk in known(plan["disks"], {}).items():
        entry: State = {"virtual_size": disk["size_gib"] * GIB}
        if device in inherited and (device not in image or image[device].is_writable):
            entry["template_disk"] = str(inherited.index(device))
        else:
            entry |= {"userdevice": device, "name_label": f"{plan['name']} disk {device}"}
            entry["bootable"] = "false" if inherited else "true"
        if known(disk["sr"]) and (device not in image or "userdevice" in entry):
            entry["SR"] = session.ref("SR", disk["sr"])
        entries.append(entry)
    return entries


def _vif_entries(session: Session, template: str, nics: State) -> list[State]:
    """Return the parameter `VIFs`. An inherited NIC keeps its settings unless it gets a MAC."""
    inherited = vifs_of(session, template)
    if nics is UNKNOWN:
        return [] if inherited else [{"network": ref} for ref in networks_for(session, None)]
    removed = [x for x in inherited if x not in nics or known(nics[x]["mac"])]
    return [{"device": device, "network": NULL} for device in removed] + [
        {"device": device, "network": session.ref("network", x["network"]), "MAC": known(x["mac"])}
        | (
            {}
            if (names := known(x["security_groups"])) is None
            else {"security_groups": ",".join(names)}
        )
        for device, x in nics.items()
    ]


def _cloud_init(given: State, *, is_cloud_image: object) -> dict[str, str]:
    values = {name: value for name, value in given.items() if value is not None}
    # OpenTofu's file() keeps a byte order mark and CRLF, with which a guest cannot run a script.
    files = {
        name: values[name].removeprefix("\ufeff").replace("\r\n", "\n").encode()
        for name in values.keys() & {"user_data", "network_config"}
    }
    defaults: State = {"guest_agent": bool(values or is_cloud_image)}
    return encode_cloud_init(CloudInit(**defaults | values | files))
