"""Runs helper_vm.py and file_reader.py with a fake of libguestfs, which boots nothing.

The file system `sda` has one directory, with more entries than a listing shows. The file `pid`
contains the process ID of the reader, and reading the file `slow` never finishes. The files
`endless` and `zeros` claim to be empty, as a compromised helper VM could, but have no end and
ZERO_BYTES of zeros.
"""

import os
import stat
import sys
import time
from pathlib import Path
from typing import Final

from vmpool.backup.file_restore import file_reader

COMMAND: Final = (sys.executable, "-m", "tests.support.fake_helper_vm")
IDLE_TIMEOUT_VARIABLE: Final = "FAKE_IDLE_TIMEOUT_S"
ZERO_BYTES: Final = 8 << 20
NAMES: Final = [f"{number:05}" for number in range(file_reader.ENTRIES_MAX + 50)]


class FakeGuest:
    """The part of a libguestfs handle that file_reader.py uses."""

    def list_filesystems(self) -> dict[str, str]:
        return {"/dev/sda": "ext4"}

    def umount_all(self) -> None:
        pass

    def mount_options(self, _options: str, _device: str, _mount_point: str) -> None:
        pass

    def exists(self, path: str) -> bool:
        return path in {"/", "/pid", "/slow", "/endless", "/zeros"}

    def is_dir(self, path: str, **_options: bool) -> bool:
        return path == "/"

    def ls0(self, _directory: str, output: str) -> None:
        Path(output).write_text("\0".join([*NAMES, ""]))

    def lstatnslist(self, _directory: str, names: list[str]) -> list[dict[str, int]]:
        return [{"st_mode": stat.S_IFREG, "st_size": 0, "st_mtime_sec": 0} for _ in names]

    def statns(self, path: str) -> dict[str, int]:
        return self.lstatnslist("/", [path])[0]

    def download(self, path: str, _output: str) -> None:
        os.write(1, str(os.getpid()).encode())
        if path.endswith("/slow"):
            # Fixed delay: the fake is slow on purpose.
            time.sleep(600)
        if path.endswith("/zeros"):
            os.write(1, bytes(ZERO_BYTES))
        while path.endswith("/endless"):
            os.write(1, b"x" * 65_536)


if __name__ == "__main__":
    if sys.argv[1] == "reader":
        file_reader.launch = lambda disks: FakeGuest()
        file_reader.main()
    else:
        from vmpool.backup.file_restore import helper_vm

        os.environ["PYTHONPATH"] = str(Path(__file__).parents[2])
        helper_vm.SHUTDOWN_TIMEOUT_S = 0.5  # type: ignore[misc]
        idle_timeout_s = float(os.environ.get(IDLE_TIMEOUT_VARIABLE, "60"))
        helper_vm.main(lambda _disks: (*COMMAND, "reader"), idle_timeout_s)
