"""Gives distinct names to backups on S3 that two pools have made of one VM in the same second.

A backup is named after its time, and no lock keeps two pools from choosing the same name. The backup
that was published first keeps the name. Each other one is listed under the closest earlier second
that is free, which no later backup can take. Before a namesake is deleted, annotations fix these
aliases, so that pins and the pools' records stay valid.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime, timedelta

from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.targets.tags import ResticSnapshot


def name_backups(
    snapshots: Iterable[ResticSnapshot],
    aliases: Mapping[str, str],
    reserved: Collection[tuple[str, str]] = (),
) -> dict[tuple[str, str], ResticSnapshot]:
    """Return the restic snapshots of backups by the VM's UUID and a unique name.

    Args:
        snapshots: The backups in the order of their publication, in which restic lists them.
        aliases: The fixed names, by the ID of the restic snapshot.
        reserved: The VM UUIDs and names of the backups in the store's other repository.
    """
    named: dict[tuple[str, str], ResticSnapshot] = {}
    namesakes = []
    for snapshot in sorted(snapshots, key=lambda x: x.id not in aliases):
        tags = snapshot.tag_values
        key = tags["vm"], aliases.get(snapshot.id, tags["made"])
        if key in reserved or named.setdefault(key, snapshot) is not snapshot:
            namesakes.append((key, snapshot))
    for (vm, made), snapshot in namesakes:
        moment = datetime.strptime(made, RESTORE_POINT_FORMAT).replace(tzinfo=UTC)
        while (key := (vm, f"{moment:{RESTORE_POINT_FORMAT}}")) in named or key in reserved:
            moment -= timedelta(seconds=1)
        named[key] = snapshot
    return named
