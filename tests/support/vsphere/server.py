"""Builds the test server from Debian's packages, runs it, and sends it commands (main.go)."""

import fcntl
import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.hosts import default_cache
from vmpool.importing.vmware.https import fetch_certificate, fingerprint_of

GOPATH: Final = Path("/usr/share/gocode")
HAS_TOOLS: Final = all(
    (
        shutil.which("go"),
        shutil.which("nbdkit"),
        (GOPATH / "src/github.com/vmware/govmomi").exists(),
    )
)
needs_vsphere: Final = pytest.mark.skipif(not HAS_TOOLS, reason="needs Go, govmomi and nbdkit")
PASSWORD: Final = "secret"
DATASTORE: Final = "LocalDS_0"


def server_program() -> Path:
    """Return the cached program, and build it if its source has changed."""
    source, cache = Path(__file__).parent, default_cache()
    digest = hashlib.sha256(b"".join(x.read_bytes() for x in sorted(source.glob("*.go"))))
    program = cache / f"vsphere-{digest.hexdigest()[:12]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "vsphere.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            variables = os.environ | {"GO111MODULE": "off", "GOPATH": str(GOPATH)}
            # Without optimizations, govmomi's generated code compiles much faster.
            build = [
                "go",
                "build",
                "-gcflags=github.com/vmware/...=-N -l -dwarf=false",
                "-ldflags=-s -w",
            ]
            subprocess.run(
                [*build, "-o", cache / "vsphere.new"], cwd=source, env=variables, check=True
            )
            (cache / "vsphere.new").rename(program)
    return program


class Vsphere:
    """A running server. `images` has the guests' views of their disks, by the VM's name."""

    def __init__(self, process: subprocess.Popen[str], directory: Path) -> None:
        self._process, self._directory = process, directory
        self.images: dict[str, list[Path]] = {"web": [], "db": []}
        self.address, self.folder = self.send()["Address"], Path(self.send()["Folder"])
        self.fingerprint = fingerprint_of(fetch_certificate(self.address, None))

    def send(self, vm: str = "web", **command: Any) -> Any:
        """Send a `command` for a VM, and return the `report`."""
        assert self._process.stdout is not None
        print(json.dumps({"vm": vm, **command}, default=str), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def inject(self, request: str, *faults: str) -> None:
        """Apply one fault to each of the next requests of a kind. "" skips a request."""
        self.send(settings={"faults": {request: faults}})

    def add_disk(self, size: int, vm: str = "web", data_mib: int = 2) -> None:
        """Add a sparse disk that begins with random data."""
        image = self._directory / f"{vm}{len(self.images[vm])}.raw"
        with image.open("wb") as file:
            file.writelines(os.urandom(1 << 20) for _ in range(data_mib))
            file.truncate(size)
        self.images[vm].append(image)
        self.send(vm, disks=self.images[vm])


@contextmanager
def running_vsphere(directory: Path, *options: str) -> Iterator[Vsphere]:
    """Run a server whose VMs have no disks yet. Its datastore is below `directory`."""
    argv, variables = [str(server_program()), *options], os.environ | {"TMPDIR": str(directory)}
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, env=variables, text=True) as process:
        yield Vsphere(process, directory)
