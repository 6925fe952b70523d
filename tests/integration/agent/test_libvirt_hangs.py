"""A hanging libvirtd makes the agent's calls fail, but does not terminate the agent."""

import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import Lab, LabConfig
from deploy.lab.preflight import lab_unavailable_reason
from tests.support.lab.networks import own_network

REASON = lab_unavailable_reason()
pytestmark = [pytest.mark.lab, pytest.mark.skipif(REASON is not None, reason=str(REASON))]

# Longer than libvirt's client waits for an answer to its pings.
HANGS_S: Final = 14.0
WORK_S: Final = 1.0
END_S_MAX: Final = 60.0
# As many callers as an agent has threads for them; each goes on until libvirtd has answered once
# more after the last word.
CALLERS: Final = """
import asyncio, sys, threading
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings

async def call(hypervisor, is_over):
    while True:
        must_end = is_over.is_set()
        try:
            await hypervisor.describe()
            await hypervisor.inventory()
        except HypervisorUnavailable:
            must_end = False
        if must_end:
            return
        await asyncio.sleep(0.01)

async def main():
    hypervisor = LibvirtHypervisor(LibvirtSettings(uri=sys.argv[1]))
    await hypervisor.open()
    print("open", flush=True)
    is_over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()
    await asyncio.gather(*(call(hypervisor, is_over) for _ in range(8)))
    await hypervisor.close()

asyncio.run(main())
"""


def test_many_callers_outlive_a_libvirtd_that_hangs(tmp_path: Path) -> None:
    lab = Lab.up(LabConfig(data=tmp_path / "lab", hosts=1, name=own_network("hangs").name))
    try:
        (host,) = lab.hosts
        uri = f"qemu+unix:///system?socket={host.directory / 'run/libvirt/libvirt-sock'}"
        argv = [sys.executable, "-c", CALLERS, uri]
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe) as callers:
            assert callers.stdout is not None
            callers.stdout.readline()
            # Fixed delay: the moment of the interruption. The test must pass at any moment.
            time.sleep(WORK_S)
            lab.signal_libvirtd(host, signal.SIGSTOP)
            # Fixed delay: the duration of the fault.
            time.sleep(HANGS_S)
            lab.signal_libvirtd(host, signal.SIGCONT)
            _, said = callers.communicate(timeout=END_S_MAX)
        assert callers.returncode == 0, said.decode()
    finally:
        lab.down()
