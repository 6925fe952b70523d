"""The kernel watchdog under a real kernel, User Mode Linux, which is built with `nowayout`."""

import re
import sys
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from tests.support.linux.machine import run_under_linux

TIMEOUT_S: Final = 600
CHECK: Final = (
    "from host_agent.shell.lease.kernel_watchdog import *; from shared.process.stuck_exit import *; "
    "split_service(); print('owns:', owns_machine())"
)
# Each check runs as a child of the init process. A reset would boot the kernel again, so softdog
# panics instead.
SCRIPT: Final = f"""
cd {Path(__file__).parents[3]}
as_service() {{ ("$@" {sys.executable} -c "{CHECK}" &) | cat; }}
as_service env
mount -t cgroup2 cgroup2 /sys/fs/cgroup && mkdir /sys/fs/cgroup/vmpool-agent.service
echo 0 >/sys/fs/cgroup/vmpool-agent.service/cgroup.procs
as_service env
as_service unshare --net
as_service unshare --pid --fork --mount-proc sh -c '"$@"; true' sh
mkdir -p /etc/modprobe.d && echo 'options softdog soft_panic=1' >/etc/modprobe.d/softdog.conf
{sys.executable} -m tests.integration.agent.softdog_scenario
"""


@pytest.mark.nightly
@pytest.mark.lab
@pytest.mark.timeout(TIMEOUT_S + 300)
def test_softdog_resets_only_a_hung_machine_and_only_its_service_owns_it() -> None:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    # The packages are those of the storage tests, whose cached layer this test shares.
    output = run_under_linux(
        SCRIPT, cache=default_cache(), packages=("lvm2", "nfs-kernel-server"), timeout_s=TIMEOUT_S
    ).output
    assert re.findall(r"owns: (\w+)", output) == ["False", "True", "False", "False"], output
    assert re.findall(r"survived: ([\w ]+)", output) == ["restart", "ha off", "removal"], output
    assert "Software Watchdog Timer expired" in output
