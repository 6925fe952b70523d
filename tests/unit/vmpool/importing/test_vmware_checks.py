"""The boot disk of a VMware VM, and the reason for which a VDDK is refused."""

from pathlib import Path

import pytest
from pyVmomi import vim

from vmpool.client.errors import OperationError
from vmpool.importing.vmware.hardware import DEVICE, describe_vm, disks_in
from vmpool.importing.vmware.obstacles import _check_plugin
from vmpool.importing.vmware.readers import Plugin


@pytest.mark.parametrize(
    ("order", "key"),
    {"": 1, "scsi1:0": 3, "ide0:0, SCSI0:1,scsi1:0": 2, "sata0:0": 4, "scsi3:3": 1}.items(),
)
def test_the_first_existing_disk_of_the_bios_order_comes_first(order: str, key: int) -> None:
    places = {1: (10, 0), 2: (10, 1), 3: (11, 0), 4: (12, 0)}
    devices = [
        *(DEVICE.ParaVirtualSCSIController(key=10 + n, busNumber=n) for n in (0, 1)),
        DEVICE.VirtualAHCIController(key=12, busNumber=0),
        *(
            DEVICE.VirtualDisk(key=n, controllerKey=bus, unitNumber=unit, capacityInKB=1)
            for n, (bus, unit) in places.items()
        ),
    ]
    config = vim.vm.ConfigInfo(
        hardware=vim.vm.VirtualHardware(device=devices),
        extraConfig=[vim.option.OptionValue(key="bios.hddOrder", value=order)],
    )
    assert [x.key for x in disks_in(config)] == [key, *(x for x in places if x != key)]


@pytest.mark.parametrize(("name", "reason"), [("libvixDiskLib.so.9", "VDDK 8"), ("x", "has no")])
def test_a_library_that_nbdkit_does_not_load_is_not_called_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, reason: str
) -> None:
    (tmp_path / "lib64").mkdir()
    (tmp_path / "lib64" / name).touch()
    (tmp_path / "nbdkit").write_text("#!/bin/sh\necho name=vddk\n")
    (tmp_path / "nbdkit").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(OperationError, match=reason):
        _check_plugin(Plugin.VDDK, str(tmp_path))


def test_vapp_properties_and_media_are_named_without_their_values() -> None:
    secret = vim.vApp.PropertyInfo(key=1, classId="vami", id="password", value="hunter2")
    cd = DEVICE.VirtualCdrom(
        key=1,
        deviceInfo=vim.Description(label="CD 1"),
        backing=DEVICE.VirtualCdrom.IsoBackingInfo(fileName="[a] b.iso"),
    )
    config = vim.vm.ConfigInfo(
        hardware=vim.vm.VirtualHardware(device=[cd, DEVICE.VirtualCdrom(key=2)], memoryMB=1),
        vAppConfig=vim.vApp.VmConfigInfo(property=[secret]),
    )
    left_out = describe_vm("a", config, []).left_out
    assert left_out == ("[a] b.iso in CD 1", "the vApp properties vami.password")


def test_each_device_that_is_not_imported_is_named() -> None:
    omitted = "SerialPort HdAudioCard ParallelPort WDT PrecisionClock USB PCIPassthrough"
    standard = "Keyboard PointingDevice VideoCard VMCIDevice SIOController Cdrom TPM Disk"
    devices = [
        getattr(DEVICE, f"Virtual{name}")(key=key, deviceInfo=vim.Description(label=name))
        for key, name in enumerate(f"{omitted} {standard}".split())
    ]
    config = vim.vm.ConfigInfo(hardware=vim.vm.VirtualHardware(device=devices, memoryMB=1))
    assert " ".join(describe_vm("a", config, []).left_out) == omitted
