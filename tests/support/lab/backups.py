"""Incremental backups of a guest that continuously writes a known pattern to its disk.

Backups are created and restored only through XenServer's HTTP requests. The expected content is
read directly from storage with qemu-img.
"""

import base64
import hashlib
import json
import subprocess
from typing import Final

from tests.e2e.sdk.devices import a_disk, plugged
from tests.e2e.sdk.transfers import get, put
from tests.support.lab.guests import FAST_TICKS, MIB, OUTPUT_TIMEOUT_S, LabPool
from tests.support.pool import until

SIZE: Final = 64 * MIB
BLOCK: Final = 64 * 1024


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def check_pattern(content: bytes) -> None:
    """Assert that a disk contains the last 1,000 guest writes before its latest tick."""
    mark, tick = content[:512].rstrip(b"\0\n").split()
    for number in range(max(1, int(tick) - 1_000), int(tick)):
        offset = number * 7 % (SIZE // BLOCK) * BLOCK
        line = b"%s %d\n" % (mark, number)
        # The first block always contains the latest write.
        assert offset == 0 or content[offset : offset + 512] == line.ljust(512, b"\0"), number


def different_blocks(content: bytes, copied: bytes) -> list[tuple[int, bytes, bytes]]:
    """Return the offset of each differing block, with its first 32 bytes in both disks."""
    pairs = ((x, content[x : x + BLOCK], copied[x : x + BLOCK]) for x in range(0, SIZE, BLOCK))
    return [(x, one[:32], other[:32]) for x, one, other in pairs if one != other]


def content_of(stage: LabPool, vdi: str) -> bytes:
    """Return a VDI's content, read from its SR with qemu-img instead of through the API."""
    path = stage.disks / stage.api.VDI.get_location(vdi)
    raw = stage.disks.parent / "content"
    words = ["qemu-img", "convert", "-U", "-O", "raw", str(path), str(raw)]
    # Retry, because QEMU locks an image while it merges another image into it.
    until(
        lambda: subprocess.run(words, check=False).returncode == 0,
        what="qemu-img reads the disk",
        timeout_s=OUTPUT_TIMEOUT_S,
    )
    return raw.read_bytes()


class IncrementalBackup:
    """A guest, its latest snapshot (`last`), and the VDI that its backups are restored to."""

    def __init__(self, stage: LabPool) -> None:
        self.stage, self.guest = stage, stage.guest("backed-up")
        self.disk, self.copy = (
            a_disk(stage.api, stage.sr, virtual_size=str(SIZE)) for _ in range(2)
        )
        plugged(stage.api, self.guest.vm, self.disk)
        stage.api.VDI.enable_cbt(self.disk)
        self.last, self._content, self._ticks = "", b"", 0

    def disk_of(self, snapshot: str) -> str:
        (vbd,) = self.stage.api.VM.get_VBDs(snapshot)
        return str(self.stage.api.VBD.get_VDI(vbd))

    def cycle(self) -> int:
        """Snapshot the guest, back up the changes, restore them and compare the result.

        Returns:
            The size of the exported VHD in bytes.
        """
        api, pool, ticks = self.stage.api, self.stage.pool, len(self.guest.ticks())
        snapshot = api.VM.snapshot(self.guest.vm, "backup", [])
        disk = self.disk_of(snapshot)
        more = {"base": self.disk_of(self.last)} if self.last else {}
        status, image = get(pool, vdi=disk, format="vhd", **more)
        assert status == 200, image[:2_000]
        assert put(pool, image, vdi=self.copy, format="vhd") == (200, b"")
        content, copied = self.content(disk), self.content(self.copy)
        assert digest(copied) == digest(content), different_blocks(content, copied)
        check_pattern(content)
        if self.last:
            old = self.disk_of(self.last)
            self.check_changed_blocks(old, disk, content)
            more = {"base": old, "format": "qcow2"}
            # The guest writes one block per tick. The last console output of a killed guest may be
            # missing.
            written = (len(self.guest.ticks()) - self._ticks) * BLOCK
            assert len(get(pool, vdi=disk, **more)[1]) < written + MIB
            api.VM.destroy(self.last)
            api.VDI.destroy(old)
        self.last, self._content, self._ticks = snapshot, content, ticks
        return len(image)

    def content(self, vdi: str) -> bytes:
        return content_of(self.stage, vdi)

    def check_changed_blocks(self, old: str, new: str, after: bytes) -> None:
        """Assert that CBT lists every block that has changed since the last cycle.

        `old` and `new` are the VDIs of two snapshots, and `after` is the content of `new`.
        """
        listed = base64.b64decode(self.stage.api.VDI.list_changed_blocks(old, new))
        for block, start in enumerate(range(0, SIZE, BLOCK)):
            is_listed = listed[block // 8] >> 7 - block % 8 & 1
            assert (
                is_listed or self._content[start : start + BLOCK] == after[start : start + BLOCK]
            ), block

    def boot(self, host: str, mark: str) -> None:
        """Wait until the VM is halted, start it on `host`, and wait for the guest's first ticks.

        The guest writes `mark` to its disk with each tick number.
        """
        api, vm = self.stage.api, self.guest.vm
        until(lambda: api.VM.get_power_state(vm) == "Halted", what="the VM is halted")
        arguments = f"{FAST_TICKS} vmpool.mark={mark} vmpool.spread=1"
        api.VM.set_PV_args(vm, arguments)
        ended = len(self.guest.output)
        api.VM.start_on(vm, self.stage.hosts[host], False, False)
        self.guest.wait_for_output(r"tick 2 ", after=ended)

    def wait_for_writes(self) -> None:
        """Wait until the guest has written more."""
        last = self.guest.ticks()[-1]
        self.guest.wait_for_output(rf"tick {last + 2} ", after=len(self.guest.output) - 200)

    def migrate(self) -> None:
        """Migrate the guest to the other host."""
        here = self.stage.api.VM.get_resident_on(self.guest.vm)
        other = next(host for host in self.stage.hosts.values() if host != here)
        self.stage.api.VM.pool_migrate(self.guest.vm, other, {})

    def chain_length(self) -> int:
        """Return the number of images in the chain of the guest's disk, including the top one."""
        path = self.stage.disks / self.stage.api.VDI.get_location(self.disk)
        words = ["qemu-img", "info", "-U", "--backing-chain", "--output=json", str(path)]
        return len(json.loads(subprocess.run(words, check=True, capture_output=True).stdout))
