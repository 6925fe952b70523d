"""Times QEMU's block jobs without libvirt and vmpool, with the options that libvirt uses."""

import json
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.real_hosts import run

_FULL_COPY: Final = {"target": "target", "sync": "full"}
_ARGUMENTS: Final = {
    "blockdev-mirror": _FULL_COPY,
    "blockdev-backup": _FULL_COPY,
    "block-commit": {"top-node": "middle", "base-node": "base"},
    "block-stream": {},
}


def time_block_job(command: str, base: Path, size: int) -> float:
    """Return the seconds that a QMP job needs for the image `base` with two empty overlays."""
    arguments = {"job-id": "job", "device": "top", **_ARGUMENTS[command]}
    return time_job([*_create_nodes(base, size)], command, arguments)


def time_job(nodes: Sequence[str], command: str, arguments: Mapping[str, str]) -> float:
    """Return the seconds until a QMP job is ready or complete. `nodes` are `--blockdev` options."""
    with _storage_daemon(nodes) as daemon:
        assert daemon.stdin is not None
        assert daemon.stdout is not None
        began = time.perf_counter()
        daemon.stdin.write('{"execute": "qmp_capabilities"}')
        daemon.stdin.write(json.dumps({"execute": command, "arguments": arguments}))
        daemon.stdin.flush()
        for line in daemon.stdout:
            assert '"error"' not in line, line
            if "BLOCK_JOB_READY" in line or "BLOCK_JOB_COMPLETED" in line:
                return time.perf_counter() - began
    raise AssertionError("qemu-storage-daemon has exited")


def _create_nodes(base: Path, size: int) -> Iterator[str]:
    for node, backing in (("base", ""), ("middle", "base"), ("top", "middle"), ("target", "")):
        image = base if node == "base" else base.with_name(node)
        if image != base:
            run("qemu-img", "create", "-f", "qcow2", image, size)
        options = f"file.driver=file,file.filename={image},cache.direct=on,discard=unmap"
        options += f",backing={backing}" if backing else ""
        yield f"--blockdev=qcow2,node-name={node},{options}"


@contextmanager
def _storage_daemon(nodes: Sequence[str]) -> Iterator[subprocess.Popen[str]]:
    argv = ["qemu-storage-daemon", "--chardev=stdio,id=qmp", "--monitor=chardev=qmp", *nodes]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as daemon:
        try:
            yield daemon
        finally:
            daemon.kill()
