"""What `vmpool doctor` finds about this machine's own settings, where they keep VMs from working."""

import os
import pwd
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from machine.doctor.findings import Finding
from shared.process.programs import output_of

COMMAND_S_MAX: Final = 20.0
# The user and group as which libvirt starts QEMU, whatever qemu.conf and the distribution say.
_QEMU: Final = re.compile(r"<model>dac</model>.*?<baselabel [^>]*>\+(\d+):\+(\d+)<", re.DOTALL)


def qemu_reaches(uri: str, folders: Iterable[str]) -> Iterator[Finding]:
    """Return which of these folders QEMU cannot enter, by trying as the user that it is."""
    if not uri.startswith("qemu"):
        return
    asked = ("virsh", "--connect", uri, "capabilities")
    found = _QEMU.search(output_of(asked, timeout_s=COMMAND_S_MAX))
    if found is None:
        return  # libvirt does not answer, which is told elsewhere.
    uid, gid = int(found[1]), int(found[2])
    try:
        groups = os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
    except KeyError:
        groups = [gid]

    def may_enter(folder: Path) -> bool:
        argv = ["test", "-x", str(folder), "-o", "!", "-e", str(folder)]
        done = subprocess.run(
            argv, user=uid, group=gid, extra_groups=groups, check=False, timeout=COMMAND_S_MAX
        )
        return done.returncode == 0

    yield from closed(folders, may_enter)


def closed(folders: Iterable[str], may_enter: Callable[[Path], bool]) -> Iterator[Finding]:
    """Return for each folder which one on the way to it QEMU may not enter."""
    for folder in map(Path, folders):
        way = [*reversed(folder.parents), folder]
        if door := next((each for each in way if not may_enter(each)), None):
            text = f"QEMU cannot enter {door}: no VM starts that needs {folder}"
            yield Finding("wrong", text, f"`chmod o+x {door}`: QEMU is another user than root")
