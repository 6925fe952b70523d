"""A guest with libvirt's default user and private /dev accepts reused device numbers."""

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nightly,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
    pytest.mark.skipif(not Path("/dev/loop-control").exists(), reason="needs loop devices"),
]
# Runs its arguments beside a private libvirtd, and appends six loop devices to them.
WITH_LIBVIRT: Final = """
for x in /run /etc/libvirt /var/lib/libvirt /var/log/libvirt; do mount -t tmpfs tmpfs $x; done
printf 'cgroup_controllers = []\nsecurity_driver = "none"\n' >/etc/libvirt/qemu.conf
virtlogd --daemon
libvirtd --daemon
trap 'losetup --detach $devices' EXIT
for x in 1 2 3 4 5 6; do
    truncate --size=4M /run/$x
    devices="$devices $(losetup --find --show /run/$x)"
done
"$@" $devices
"""


def test_a_mirror_snapshot_new_disk_and_copy_can_each_reuse_a_device() -> None:
    private = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc")
    scenario = (sys.executable, "-m", "tests.contract.storage.reused_devices")
    subprocess.run([*private, "sh", "-ec", WITH_LIBVIRT, "sh", *scenario], check=True)
