"""Runs the tests of NFS, power cuts and AppArmor under a distribution's kernel."""

import sys
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from tests.contract.storage.confinement import DIRECTORY_VARIABLE
from tests.contract.storage.other_kernel import FOLDER, MARKS, SECONDS_MAX, assert_pass_under_linux
from tests.support.linux.machine import run_under_linux

pytestmark = MARKS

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


@pytest.mark.parametrize(
    ("modules", "tests"),
    [
        (
            "nfsd nfsv4 bridge veth tun",
            "../../e2e/lab/test_nfs_locks.py -m nightly -k 'not frozen'",
        ),
        ("nfsd nfsv4 bridge veth", "../../e2e/lab/test_nfs_pool.py -m nightly"),
        ("nfsd nfsv4", "test_nfs.py"),
        ("loop dm-mod dm-log-writes", "../../integration/nats/test_power_cut.py -m nightly"),
    ],
)
def test_storage_that_needs_a_kernels_driver(modules: str, tests: str) -> None:
    assert_pass_under_linux(modules, tests, cpu=0)


def test_disk_jobs_under_enforcing_apparmor() -> None:
    tests = "-m pytest -p no:cacheprovider -o timeout=3600 test_apparmor.py -m nightly"
    ended = run_under_linux(
        f"{START_CONFINED_LIBVIRT}cd {FOLDER}; {DIRECTORY_VARIABLE}=/srv {sys.executable} {tests}",
        cache=default_cache(),
        packages=("apparmor",),
        timeout_s=SECONDS_MAX,
    )
    assert ended.code == 0, ended.output
    assert " skipped" not in ended.output, ended.output
