"""Runs `vmpool backup` on a real guest that keeps writing to its disk."""

import os
import subprocess
from pathlib import Path
from typing import Any, Final

from tests.e2e.sdk.devices import a_disk, plugged, vif
from tests.e2e.sdk.transfers import put
from tests.support.cli import json_output
from tests.support.lab.guests import MIB, Guest, LabPool

DATA_BYTES: Final = 16 * MIB


class OwnBackups:
    """A guest with a NIC and a disk full of data, and the directory for its backups."""

    def __init__(self, stage: LabPool, directory: Path) -> None:
        self.stage, self.directory = stage, directory
        self.guest: Guest = stage.guest("kept")
        disk = a_disk(stage.api, stage.sr, virtual_size=str(DATA_BYTES))
        assert put(stage.pool, os.urandom(DATA_BYTES), vdi=disk) == (200, b"")
        plugged(stage.api, self.guest.vm, disk)
        (network,) = stage.api.network.get_all_records_where('field "bridge" = "xenbr0"')
        stage.api.VIF.create(vif("0", network, self.guest.vm))

    def run(self) -> dict[str, Any]:
        """Back up the guest, and return the backup's entry in the --json output."""
        words = ("backup", "run", "--vm", "kept", "--to", str(self.directory), "--new")
        (backup,) = json_output(self.stage.pool, *words)["backups"]
        return dict(backup)

    def tick_in(self, backup: dict[str, Any]) -> int:
        """Return the number of the last tick that the guest wrote to the disk in a backup."""
        (image,) = Path(backup["location"]).glob("*.qcow2")
        raw = self.directory / "raw"
        subprocess.run(["qemu-img", "convert", "-O", "raw", image, raw], check=True)
        mark, tick = raw.read_bytes()[:512].rstrip(b"\0\n").split()
        assert mark == b"kept"
        return int(tick)

    def verify(self) -> dict[str, Any]:
        """Boot-test the backup with `vmpool backup verify`, and return the --json output."""
        words = ("backup", "verify", "--from", str(self.directory))
        return dict(
            json_output(self.stage.pool, *words, "--expect", "tick .* blocks=vda nics=eth0")
        )
