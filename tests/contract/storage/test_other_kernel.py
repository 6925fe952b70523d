"""Runs the LVM, NFS and AppArmor tests under a distribution's kernel if this one lacks them."""

import json
import shlex
import sys
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from tests.contract.storage.confinement import DIRECTORY_VARIABLE
from tests.support.linux import san as lab
from tests.support.linux.machine import run_under_linux
from tests.support.volume_groups import LUN_VARIABLE

FOLDER: Final = Path(__file__).parent
SECONDS_MAX: Final = 7_200
# Starts libvirtd with the distribution's settings and profiles. The files are on ext4, because
# older kernels have no O_DIRECT on tmpfs.
START_CONFINED_LIBVIRT: Final = """
set -e
modprobe loop
mount -t securityfs securityfs /sys/kernel/security
truncate --size=2G /disk.img && mkfs.ext4 -q /disk.img && mount -o loop /disk.img /srv
apparmor_parser --skip-cache /etc/apparmor.d/usr.*libvirt*
virtlogd --daemon
libvirtd --daemon
"""


@pytest.mark.nightly
@pytest.mark.lab
@pytest.mark.timeout(SECONDS_MAX + 300)
@pytest.mark.parametrize(
    ("modules", "tests"),
    [
        ("loop dm-mod", "test_lvm.py -m nightly -k 'local and group'"),
        (
            "loop dm-mod",
            "test_lvm.py test_lvm_runbook.py -m nightly -k 'runbook or shared and group'",
        ),
        ("loop dm-mod dm-log-writes", "../../integration/nats/test_power_cut.py -m nightly"),
        ("nfsd nfsv4", "test_nfs.py"),
        ("nfsd nfsv4 bridge veth", "../../e2e/lab/test_nfs_pool.py -m nightly"),
        (
            "nfsd nfsv4 bridge veth tun",
            "../../e2e/lab/test_nfs_locks.py -m nightly -k 'not frozen'",
        ),
    ],
)
def test_storage_that_needs_a_kernels_driver(modules: str, tests: str) -> None:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    python = f"{sys.executable} -m pytest -p no:cacheprovider -o timeout=3600 --durations=5"
    ended = run_under_linux(
        # The server's package would make this file if it were installed.
        f"touch /etc/exports; cd {FOLDER} && modprobe -a {modules} && {python} {tests}",
        cache=default_cache(),
        packages=("lvm2", "nfs-kernel-server"),
        timeout_s=SECONDS_MAX,
    )
    assert ended.code == 0, ended.output
    assert " passed" in ended.output, ended.output


@pytest.mark.nightly
@pytest.mark.lab
@pytest.mark.timeout(SECONDS_MAX + 300)
def test_the_lvm_driver_on_an_iscsi_lun_with_two_paths(tmp_path: Path) -> None:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    config = {
        "target": ",".join(lab.PORTALS),
        "targetIQN": lab.TARGET_IQN,
        "SCSIid": lab.scsi_id(0),
        "chapuser": lab.CHAP_USER,
        "chappassword": lab.CHAP_PASSWORD,
    }
    variable = f"{LUN_VARIABLE}={shlex.quote(json.dumps(config))}"
    tests = "-m pytest -p no:cacheprovider -o timeout=3600 test_lvm.py -m nightly -k iSCSI"
    with lab.running_san(tmp_path, hosts=1) as san:
        script = f"cd {FOLDER} && {variable} {sys.executable} {tests}"
        assert " passed" in san.hosts[0].check(script, timeout_s=SECONDS_MAX)


@pytest.mark.nightly
@pytest.mark.lab
@pytest.mark.timeout(SECONDS_MAX + 300)
def test_disk_jobs_under_enforcing_apparmor() -> None:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    tests = "-m pytest -p no:cacheprovider -o timeout=3600 test_apparmor.py -m nightly"
    ended = run_under_linux(
        f"{START_CONFINED_LIBVIRT}cd {FOLDER}; {DIRECTORY_VARIABLE}=/srv {sys.executable} {tests}",
        cache=default_cache(),
        packages=("apparmor",),
        timeout_s=SECONDS_MAX,
    )
    assert ended.code == 0, ended.output
    assert " skipped" not in ended.output, ended.output
