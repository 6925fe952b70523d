"""Helpers for benchmarks with two libvirt hosts.

A "twin" is a domain like a VM of the pool, but managed by libvirt alone. It serves as a baseline.
"""

import re
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from tests.support.lab.networks import own_network
from tests.support.pool import running_pool

if TYPE_CHECKING:  # The module imports libvirt.
    from tests.support.lab.guests import LabPool

TWIN: Final = "twin"
COMMAND_TIMEOUT_S: Final = 300.0


@contextmanager
def real_hosts(data: Path, name: str, *, hosts: int = 2) -> Iterator[LabPool]:
    """Run a pool of lab hosts with libvirt and QEMU during the block."""
    from tests.support.lab.guests import LabPool

    with running_pool(data, hosts=hosts, hypervisor="lab", name=own_network(name).name) as pool:
        try:
            with pool.session() as api:
                yield LabPool(pool, api)
        finally:
            pool.stop()
            with suppress(LabUnavailable):
                Lab.open(pool.data / "lab").down()


def run(*words: object) -> str:
    """Run a command, assert that it succeeds, and return its standard output."""
    argv = [*map(str, words)]
    done = subprocess.run(
        argv, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S
    )
    assert done.returncode == 0, f"{argv}: {done.stderr}"
    return done.stdout


def time_call(function: Callable[[], object]) -> float:
    """Call `function`, and return the elapsed seconds."""
    began = time.perf_counter()
    function()
    return time.perf_counter() - began


def define_twin(uri: str, domain: str, disk: Path, file: Path) -> None:
    """Define the domain TWIN as a copy of the running `domain`, with `disk` as its disk.

    `domain` must have exactly one disk. The XML definition is left in `file`.
    """
    file.write_text(
        twin_xml(run("virsh", "-c", uri, "dumpxml", domain, "--migratable"), domain, disk)
    )
    run("virsh", "-c", uri, "define", file)


def twin_xml(xml: str, domain: str, disk: Path) -> str:
    """Return the definition of TWIN, given the definition `xml` of `domain`."""
    xml = re.sub(r"<(metadata|channel).*?</\1>", "", xml, flags=re.DOTALL)
    xml = re.sub(r"<uuid>.*?</uuid>", f"<uuid>{uuid.uuid4()}</uuid>", xml)
    xml = re.sub(r"<source (file|dev)='[^']*'", rf"<source \1='{disk}'", xml, count=1)
    return xml.replace(domain, TWIN)
