"""Makes a VM of a backup. What has been made is destroyed again if that fails."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from cli.backup.description import Backup, Disk
from cli.backup.images import assert_whole, place_of
from cli.backup.store import Store
from cli.disks.contents import IMPORT_PATH, let_hold, unless_it_fails
from cli.engine.parallel import Watch, in_parallel
from client.errors import CliError, Failed, Refused
from client.lookup import by_uuid, pool_uuid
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
    name = name or (f"{backup.name} restored" if by_uuid(client, "VM", backup.vm) else backup.name)
    record = {
        **backup.record,
        "uuid": backup.vm,
        "name_label": name,
        "other_config": {**backup.record["other_config"], **marks},
    }
    pool = backup.pool or pool_uuid(client)
    networks = {ref: known_by(old) for ref, old in backup.networks.items()}
    vifs = [{**vif, "network": network or vif["network"]} for vif in backup.vifs]
    made, disks = list[tuple[str, str]](), dict[str, str]()

    def bring(disk: Disk, watch: Watch) -> None:
        disks[disk.vdi] = _import(
            client, disk, store.image(backup, disk), watch, sr=sr, marks=marks
        )
        made.append(("VDI.destroy", disks[disk.vdi]))

    try:
        jobs = [(disk.size, partial(bring, disk)) for disk in backup.disks]
        in_parallel(client, terminal, f"Restoring {backup.name}", jobs)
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


def _import(
    client: PoolClient, disk: Disk, image: Path, watch: Watch, *, sr: str, marks: dict[str, str]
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
    ):
        query = {"vdi": vdi, "format": RAW, CHUNKED: "true"}
        upload(client, IMPORT_PATH, content.file, watch(), size=content.size, **query)
    return vdi
