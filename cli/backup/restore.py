"""Makes a VM of a backup. What has been made is destroyed again if that fails."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from cli.backup.images import assert_whole, place_of
from cli.backup.store import Backup, Disk, Store
from cli.disks.contents import IMPORT_PATH, let_hold, shown, unless_it_fails
from client.errors import CliError, Failed, Refused
from client.lookup import pool_uuid
from client.output.render import Terminal
from client.pool_client import NULL, PoolClient
from client.transfers import upload
from shared.protocol.disk_images import RAW
from shared.xenapi.chunks import CHUNKED
from shared.xenapi.vm_keys import known_by


def restore(
    client: PoolClient,
    terminal: Terminal,
    store: Store,
    backup: Backup,
    *,
    name: str = "",
    sr: str = "",
    network: str = "",
    other_config: Mapping[str, str] | None = None,
    is_check: bool = False,
) -> str:
    """Make a halted VM of the backup, and return its reference.

    With `network`, all its interfaces are in that one. VM and disks get what is in `other_config`. `is_check`: it only
    boots to prove that it does.

    Raises:
        Failed: the pool has no network that stands for one of the old VM.
    """
    marks, mode = dict(other_config or {}), "check" if is_check else "restore"
    record = {
        **backup.record,
        "uuid": backup.vm,
        "name_label": name or _free_name(client, backup),
        "other_config": {**backup.record["other_config"], **marks},
    }
    pool = backup.pool or pool_uuid(client)
    networks = {ref: known_by(old) for ref, old in backup.networks.items()}
    vifs = [{**vif, "network": network or vif["network"]} for vif in backup.vifs]
    made: list[tuple[str, str]] = []
    try:
        disks = {}
        for disk in backup.disks:
            image = store.image(backup, disk)
            disks[disk.vdi] = _import(client, terminal, disk, image, sr=sr, marks=marks)
            made.append(("VDI.destroy", disks[disk.vdi]))
        vbds = [{**vbd, "VDI": disks.get(vbd["VDI"], NULL)} for vbd in backup.vbds]
        vm = _import_record(client, record, vbds, vifs, networks, pool, mode)
        made.append(("VM.destroy", vm))
        if backup.vtpm is not None and not let_hold(client, vm, backup.vtpm):
            # Its disks are of use all the same, and a guest with encrypted ones asks for the recovery key.
            terminal.remark("restored without its TPM: no host here supports VTPMs", "yellow")
    except BaseException:
        client.forget()
        for destroy, ref in reversed(made):
            with suppress(CliError):
                client.call(destroy, ref)
        raise
    return vm


def _import_record(client: PoolClient, *records: Any) -> str:
    try:
        return str(client.call("VM.import_record", *records))
    except Refused as refusal:
        if refusal.description[:2] != ["INVALID_VALUE", "network"]:
            raise
        name = refusal.description[2]
        raise Failed(
            f"the pool has no network {name}: create it first, or choose another one by --network"
        ) from None


def _free_name(client: PoolClient, backup: Backup) -> str:
    return f"{backup.name} restored" if _exists(client, backup.vm) else backup.name


def _exists(client: PoolClient, vm: str) -> bool:
    try:
        client.call("VM.get_by_uuid", vm)
    except Refused as refusal:
        if refusal.code != "UUID_INVALID":
            raise
        return False
    return True


def _import(
    client: PoolClient,
    terminal: Terminal,
    disk: Disk,
    image: Path,
    *,
    sr: str,
    marks: dict[str, str],
) -> str:
    """Return a new disk with the content of a backed-up one."""
    # Only here: it brings the event loop along, which other commands would wait for.
    from cli.backup.image_content import chunks_of

    if not image.exists():
        raise Failed(f"{image} is missing")
    assert_whole(image)
    with (
        chunks_of(place_of(image)) as content,
        unless_it_fails(client, disk.name, content.disk_size, sr=sr, other_config=marks) as vdi,
        shown(terminal, f"Restoring {disk.name or disk.vdi}") as on_moved,
    ):
        query = {"vdi": vdi, "format": RAW, CHUNKED: "true"}
        upload(client, IMPORT_PATH, content.file, on_moved, size=content.size, **query)
    return vdi
