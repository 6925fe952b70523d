"""Measures `vmpool vm create --image --start` against `virt-install --import --cloud-init`.

Usage, as root: python -m bench.cloud_images

Both commands create an overlay of an image that is already present, build a seed disk, and start a
guest on the same lab host. The guest's boot is not included.
"""

import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.real_hosts import real_hosts, run, time_call
from bench.results import BenchmarkResult, median_pair, results_table
from deploy.lab.network import GUESTS_BRIDGE
from tests.support.image_mirror import serving_mirror
from tests.support.ssh_keys import SSH_KEY

ROUNDS: Final = 7
RATIO_GOAL: Final = 2.0
IMAGE: Final = "debian-13"


def measure_cloud_images(data: Path) -> list[BenchmarkResult]:
    """Return the time of the round with the median ratio; nothing without virt-install."""
    if shutil.which("virt-install") is None:
        return []
    (key := data / "key.pub").write_text(SSH_KEY)
    with real_hosts(data, "images", hosts=1) as stage, serving_mirror(data / "mirror") as mirror:
        base, uri = stage.disks / "base.qcow2", stage.lab.hosts[0].migrate_uri
        run("qemu-img", "create", "-f", "qcow2", base, "10G")
        mirror.publish(IMAGE, base.read_bytes())
        (stage.pool.data / "images.toml").write_text(mirror.catalog())
        vmpool = partial(run, sys.executable, "-m", "vmpool.cli.app", "--data", stage.pool.data)
        vmpool("image", "download", IMAGE)
        options = ("--image", IMAGE, "--ssh-key", key, "--memory", "256MiB", "--start")
        pairs = []
        for name in (f"vm{number}" for number in range(ROUNDS)):
            own_s = time_call(partial(vmpool, "vm", "create", name, *options))
            stage.api.VM.hard_shutdown(*stage.api.VM.get_by_name_label(name))
            pairs.append((own_s, time_call(partial(_virt_install, uri, name, base=base, key=key))))
            run("virsh", "-c", uri, "destroy", name)
            run("virsh", "-c", uri, "undefine", name)
    value, floor = median_pair(pairs)
    return [
        BenchmarkResult(
            name="vm create --image --start",
            value=value,
            unit="s",
            floor_name="virt-install",
            floor=floor,
            goal=RATIO_GOAL * floor,
        )
    ]


def _virt_install(uri: str, name: str, *, base: Path, key: Path) -> None:
    overlay = base.with_name(f"{name}.qcow2")
    run("qemu-img", "create", "-f", "qcow2", "-F", "qcow2", "-b", base, overlay)
    run(
        *("virt-install", "--connect", uri, "--name", name, "--memory", "256", "--import"),
        *("--disk", f"{overlay},bus=virtio", "--network", f"bridge={GUESTS_BRIDGE}"),
        *("--cloud-init", f"clouduser-ssh-key={key}", "--osinfo", "linux2022"),
        *("--graphics", "vnc", "--noautoconsole"),
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="v") as temporary:
        Console().print(results_table(measure_cloud_images(Path(temporary))))
