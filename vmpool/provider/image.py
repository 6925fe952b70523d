"""The resource `vmpool_image`: a template from the catalog, a file or a URL.

The pool verifies the checksum before the template exists. All users share a catalog image, so the
resource deletes one only if it has downloaded or imported it. Several resources can have one
template, as with `create_before_destroy`. Each marks it, and the last one deletes it.
"""

import hashlib
import os
import re
import secrets
from pathlib import Path
from threading import Lock
from typing import Final
from urllib.parse import urlsplit

from pool_master.core.vm.installation.images import MEMORY_BYTES
from shared.xenapi.installation import IMPORT_FILE, INSTALLATION_PARAMETER
from shared.xenapi.paths import FILE_PATH
from vmpool.client.errors import OperationError, UsageError, wrap_os_error
from vmpool.client.installation import Installation, download_image, install_vms
from vmpool.client.transfers import request_download, upload
from vmpool.client.vm_record import vm_record
from vmpool.provider import disks
from vmpool.provider.schema import (
    BOOL,
    IDENTITY,
    STRING,
    UNKNOWN,
    Attribute,
    Change,
    Resource,
    State,
    known,
)
from vmpool.provider.session import Session

SOURCES: Final = ("catalog", "file", "url")
# The key of the template's other_config from which an import learns the checksum. It contains the
# template's UUID, because clones inherit the key, and their content changes.
CHECKSUM_KEY: Final = "image-sha256-{uuid}"
# The start of the key with which a resource marks its catalog template. Its `holder` follows.
HOLDER_KEY: Final = "image-holder-{uuid}-"
# This key says that the owner of a catalog template has left it to the remaining holders.
HANDOVER_KEY: Final = "image-handed-over-{uuid}"
# Of two resources for one catalog image, only the first owns it, and only the last deletes it.
_CATALOG_LOCK: Final = Lock()


def catalog_templates(session: Session) -> dict[str, str]:
    """Return the template of each catalog image by name; "" if it has not been downloaded."""
    return {each["name"]: each["template"] for each in session.call("VM.get_images")}


def template_record(session: Session, ref: str) -> State:
    """Return a template's record, or raise `OperationError` for a VM or a snapshot."""
    record: State = session.call("VM.get_record", ref)
    if record["is_a_snapshot"] or not record["is_a_template"]:
        raise OperationError(
            f"{record['name_label']} ({record['uuid']}) is not a template, so it cannot be an "
            "image. If it is in the state, remove it with `tofu state rm`"
        )
    return record


def _review(session: Session, prior: State, config: State, plan: State) -> None:
    given = {name for name, value in config.items() if value}
    if len(given & {*SOURCES}) != 1:
        raise UsageError("an image needs exactly one of catalog, file and url")
    if "url" in given and "sha256" not in given:
        raise UsageError("an image from a URL needs its checksum: set sha256")
    if "catalog" in given and given & {"sha256", "name"}:
        raise UsageError("the catalog names and verifies its images: remove name and sha256")
    checksum = None if "catalog" in given else known(config.get("sha256"))
    if checksum is not None and not re.fullmatch(r"[0-9a-fA-F]{64}", checksum):
        raise UsageError("sha256 needs 64 hexadecimal digits, as sha256sum prints them")
    plan |= {name: config.get(name) or "" for name in SOURCES}
    if prior and not any(prior[name] for name in SOURCES):  # An import cannot know the source.
        plan |= {"file": "", "url": ""}
        if "sha256" in given and not prior["sha256"]:
            plan["sha256"] = ""
            session.warnings.append(
                f"{prior['name']} was imported, and its checksum has not been verified. To verify "
                "it, create the image again with `tofu apply -replace`."
            )
    name = None if prior else known(plan["catalog"])
    if name and name not in (names := catalog_templates(session)):
        raise UsageError(f"the image catalog has no {name}: use one of {', '.join(names)}")


def _create(session: Session, plan: State) -> None:
    sr = plan["sr"] and session.ref("SR", plan["sr"])
    if name := plan["catalog"]:
        with _CATALOG_LOCK:
            is_owned = not catalog_templates(session).get(name) and session.sees_all_vms()
            ref = download_image(session, session.progress, name, sr=sr)
            if session.sees_all_vms():
                plan["holder"] = secrets.token_hex(8)
                key = HOLDER_KEY.format(uuid=session.call("VM.get_uuid", ref)) + plan["holder"]
                session.call("VM.add_to_other_config", ref, key, "")
    else:
        is_owned, ref = True, _import_file(session, plan, sr)
    plan |= {"id": session.call("VM.get_uuid", ref), "owned": is_owned}
    plan |= disks.ownership(disks.attached_disks(session, ref))
    if not name:
        key = CHECKSUM_KEY.format(uuid=plan["id"])
        session.call("VM.add_to_other_config", ref, key, plan["sha256"])


def _import_file(session: Session, plan: State, sr: str) -> str:
    """Create a template from the planned file or URL, and return its reference."""
    path = Path(os.path.expanduser(plan["file"]) or urlsplit(plan["url"]).path)
    if plan["sha256"] is UNKNOWN:  # With a checksum, the pool also refuses an archive of VMs.
        with wrap_os_error(f"cannot read {path}"), path.open("rb") as file:
            plan["sha256"] = hashlib.file_digest(file, "sha256").hexdigest()

    def send(task: str, _disks: list[str]) -> None:
        query = {INSTALLATION_PARAMETER: task, "sha256": plan["sha256"], "iso": "refuse"}
        query |= {"name": path.name} | ({"sr_id": sr} if sr else {})
        if plan["url"]:
            request_download(session, FILE_PATH, url=plan["url"], **query)
            return
        with wrap_os_error(f"cannot read {path}"), path.open("rb") as file:
            upload(session, FILE_PATH, file, lambda *_: None, size=path.stat().st_size, **query)

    name = known(plan["name"], path.stem or "image")
    installation = Installation(
        record=vm_record(name=name, memory=MEMORY_BYTES, boot_order="c", is_a_template=True),
        disks=[{"source": IMPORT_FILE, "type": "system"}],
        options={"SR": sr, "detect_firmware": True, "detect_OS": True},
        upload=send,
    )
    return install_vms(session, session.progress, installation)[0]


def _read(session: Session, ref: str, state: State) -> State:
    record = template_record(session, ref)
    actual = {"name": record["name_label"], **disks.ownership(disks.own_disks(session, ref, state))}
    if state:
        recorded = {"sha256": state["sha256"] or "", "holder": state.get("holder") or ""}
        return actual | recorded | {"owned": _is_owner(state, record)}
    catalog = record.get("catalog_image", "")
    checksum = record["other_config"].get(CHECKSUM_KEY.format(uuid=record["uuid"]))
    is_owned = not catalog or session.sees_all_vms()
    return actual | {"catalog": catalog, "sha256": checksum or "", "owned": is_owned, "holder": ""}


def _is_owner(state: State, record: State) -> bool:
    is_handed_over = HANDOVER_KEY.format(uuid=record["uuid"]) in record["other_config"]
    return bool(state["owned"] or (state.get("holder") and is_handed_over))


def _update(session: Session, ref: str, _prior: State, plan: State) -> None:
    session.call("VM.set_name_label", ref, plan["name"])


def _delete(session: Session, ref: str, state: State) -> None:
    prefix = HOLDER_KEY.format(uuid=state["id"])
    with _CATALOG_LOCK:
        if holder := state.get("holder"):
            session.call("VM.remove_from_other_config", ref, prefix + holder)
        if not _is_owner(state, session.call("VM.get_record", ref)):
            return
        if any(key.startswith(prefix) for key in template_record(session, ref)["other_config"]):
            session.call("VM.add_to_other_config", ref, HANDOVER_KEY.format(uuid=state["id"]), "")
            session.warnings.append(
                f"The template {state['name']} was kept, because another resource has it. If that "
                f"is no longer so, run `vmpool vm destroy {state['id']} --disks`."
            )
        else:
            disks.uninstall_with_own_disks(session, ref, state)


IMAGE: Final = Resource(
    class_name="VM",
    attributes={
        **IDENTITY,
        **{name: Attribute(STRING, Change.REPLACE, default="") for name in SOURCES},
        "sha256": Attribute(STRING, Change.REPLACE, is_same=lambda a, b: a.lower() == b.lower()),
        "name": Attribute(STRING, spelling=str.strip),
        "sr": Attribute(STRING, Change.IGNORE, default=""),
        "owned": Attribute(BOOL, Change.COMPUTED),
        "holder": Attribute(STRING, Change.COMPUTED),
        **disks.OWNERSHIP,
    },
    review=_review,
    create=_create,
    read=_read,
    update=_update,
    delete=_delete,
)
