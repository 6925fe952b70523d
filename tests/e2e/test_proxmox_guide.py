"""The commands of the Proxmox VE guide keep the firmware, MAC address and disks of its example."""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli import vmpool
from tests.support.guides import read_guide, runnable_commands
from tests.support.pool import RunningPool

GUIDE, HEADING = "import-and-export.md", "Move a VM from Proxmox VE"
pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


@pytest.mark.nightly
def test_the_vm_arrives_as_its_configuration_describes_it(
    pool: RunningPool, xenapi: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = dict(re.findall(r"^(\w+): (.*)$", read_guide(GUIDE), re.MULTILINE))
    volumes = {config[x].split(",")[0]: os.urandom(1 << 20) for x in ("scsi0", "scsi1")}
    monkeypatch.chdir(tmp_path)
    for name, content in volumes.items():
        Path(name).write_bytes(content)
    network = xenapi.network.create({"name_label": "proxmox", "other_config": {}})

    for command in (x for x in runnable_commands(GUIDE) if x.heading == HEADING):
        text = re.sub(r"(?<!\S)web", "moved", command.text).replace("br0", "proxmox")
        if text.startswith("vmpool"):
            vmpool(pool, *shlex.split(text.replace("\\\n", ""))[1:])
        else:
            node = 'qm() { :; }; pvesm() { echo "$PWD/$2"; }'
            subprocess.run(["sh", "-ec", f"{node}; {text}"], check=True)

    vm = xenapi.VM.get_record(*xenapi.VM.get_by_name_label("moved"))
    (nic,) = map(xenapi.VIF.get_record, vm["VIFs"])
    assert (vm["HVM_boot_params"]["firmware"], vm["platform"]["secureboot"]) == ("uefi", "true")
    assert int(vm["memory_static_max"]) == int(config["memory"]) << 20
    assert nic["MAC"].upper() in config["net0"]
    drives = sorted(map(xenapi.VBD.get_record, vm["VBDs"]), key=lambda x: x["userdevice"])
    for drive, content in zip(drives, volumes.values(), strict=True):
        vmpool(
            pool, "vdi", "export", xenapi.VDI.get_uuid(drive["VDI"]), file := f"{drive['uuid']}.raw"
        )
        assert Path(file).read_bytes() == content
    vmpool(pool, "vm", "destroy", "moved", "--disks", "--yes")
    xenapi.network.destroy(network)
