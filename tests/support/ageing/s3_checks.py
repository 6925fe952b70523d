"""The checks of the ageing test for backups on S3."""

import json
import subprocess
from dataclasses import dataclass, field
from typing import Final

from shared.backup.restore_points import RestorePoint
from tests.support.ageing.checks import Checks
from vmpool.backup.store.listing import Item
from vmpool.backup.targets.image_chains import CHAIN_IMAGES_MAX, Layer
from vmpool.backup.targets.restic import run_restic
from vmpool.backup.targets.s3_store import S3Store

# The images of interrupted backups remain until the prune after the next complete backup.
UNUSED_IMAGES_MAX: Final = 4
STAGING_BYTES_MAX: Final = 1 << 20


@dataclass
class S3Checks(Checks):
    """Reads the backups with restic and qemu-img. Each image is downloaded only once."""

    _store: S3Store = field(init=False)

    def __post_init__(self) -> None:
        self._store = S3Store(self.workload.repository, self.workload.directory / "checks")

    def _chain(self, name: str, made: str) -> list[Layer]:
        item = Item(vm=self.backup_directory(name).name, made=made)
        return next(iter(self._store.repository_of(item).chains(item).values()), [])

    def _repository(self, name: str) -> str:
        """Return the VM's own repository, which has all its backups."""
        own = self._store.own_repository(self.backup_directory(name).name)
        assert own is not None, f"{name} has no repository of its own"
        return own.name

    def _images_of(self, name: str) -> set[str]:
        """Return the IDs of the restic snapshots with images of a VM."""
        tag = f"--tag=image={self.backup_directory(name).name}"
        listed = run_restic(self._repository(name), "snapshots", "--no-lock", tag)
        return {snapshot["id"] for snapshot in json.loads(listed)}

    def restore_points(self) -> set[str]:
        """Return an identifier for each backup and scheduled snapshot that exists."""
        return super().restore_points() | {x.vm + x.made for x in self._store.listing().items}

    def damage_backup(self, name: str) -> str:
        """Delete one of the images of a VM, and describe the damage."""
        self._store.listing()
        layers = (x for point in self.backups_of(name) for x in self._chain(name, point.made))
        layer = self.workload.random.choice([x for x in layers if x.id])
        run_restic(self._repository(name), "forget", layer.id)
        return f"delete {layer.ref.file}"

    def check_backups(self) -> None:
        """Read every backup that the repository has now, and assert that its content is right."""
        self._store.listing()
        super().check_backups()

    def _convert(self, name: str, point: RestorePoint) -> bytes:
        chain, images = self._chain(name, point.made), self._store.directory
        if not (chain and all(layer.id for layer in chain)):
            return b""
        for layer in chain:
            if not (images / layer.ref.file).exists():
                run_restic(
                    self._repository(name), "restore", "--no-lock", layer.id, f"--target={images}"
                )
        subprocess.run(["qemu-img", "convert", chain[0].ref.file, "raw"], cwd=images, check=True)
        return (images / "raw").read_bytes()

    def _check_backup_space(self, name: str, backups_max: int) -> None:
        items = self._store.listing(self.backup_directory(name).name).items
        chains = [self._chain(name, item.made) for item in items]
        assert len(items) <= backups_max, f"{name} has too many: {[x.made for x in items]}"
        assert max(map(len, chains)) <= CHAIN_IMAGES_MAX, f"a chain of {name} is too long"
        unused = self._images_of(name) - {layer.id for chain in chains for layer in chain}
        # A prune retains all earlier images while a backup's chain is broken.
        slack = CHAIN_IMAGES_MAX * backups_max if name in self.damaged_since else 0
        assert len(unused) <= UNUSED_IMAGES_MAX + slack, f"{name} has unused images"
        staged = (x for x in (self.workload.directory / "backups").rglob("*") if x.is_file())
        assert sum(x.stat().st_size for x in staged) <= STAGING_BYTES_MAX
