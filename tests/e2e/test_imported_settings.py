"""VMs from other hypervisors get settings with which they boot and keep their network."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from shared.xenapi.varstored import decode_variables
from shared.xenapi.windows import WINDOWS_PLATFORM
from shared.xenapi.xva import END, tar_file
from tests.e2e.sdk.transfers import ask
from tests.support.cli import vmpool
from tests.support.ovf import MEMORY, VM, disk, item, ovf, vmware_nic
from tests.support.partitions import EFI, MICROSOFT_RESERVED, gpt
from tests.support.pool import RunningPool

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

MAC = "00:50:56:aa:00:01"
PARTS = (
    MEMORY,
    item(3, 1, VirtualQuantity=4, CoresPerSocket=2),
    item(1, 7, ResourceSubType="vmware.vtpm"),
    item(35, 8, ElementName="sound"),
    vmware_nic("", 160),
    vmware_nic("office", 192, Address=MAC),
    vmware_nic("office", 224, AutomaticAllocation="false"),
    '<vmw:Config vmw:key="firmware" vmw:value="efi"/>',
    '<vmw:Config vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="true"/>',
)
# References, UUIDs, MAC addresses, generation IDs and times.
IDENTITY = re.compile(r"[0-9a-f-]{36}|(\w\w:){5}\w\w|-?\d{6,}:-?\d{6,}|<DateTime[^>]*>")


@pytest.fixture(autouse=True)
def cleanup(xenapi: Any) -> Iterator[None]:
    vms, networks = xenapi.VM.get_all(), xenapi.network.get_all()
    yield
    for vm in {*xenapi.VM.get_all()} - {*vms}:
        disks = xenapi.VM.get_own_disks(vm)
        xenapi.VM.destroy(vm)
        for vdi in disks:
            xenapi.VDI.destroy(vdi)
    for network in {*xenapi.network.get_all()} - {*networks}:
        xenapi.network.destroy(network)


def write_ova(directory: Path, hardware: str, after: str = "") -> Path:
    members = tar_file("vm.ovf", ovf(hardware, after=after)) + tar_file("a.img", gpt())
    (directory / "vm.ova").write_bytes(members + END)
    return directory / "vm.ova"


def created(pool: RunningPool, xenapi: Any, *words: object) -> Any:
    """Run a subcommand of `vmpool vm`, and return the record of the new VM."""
    uuid = vmpool(pool, "vm", *map(str, words)).stdout.strip()
    return xenapi.VM.get_record(xenapi.VM.get_by_uuid(uuid))


def without_identity(xenapi: Any, vm: Any) -> list[str]:
    """Return all fields of a VM and its devices, except for the values that differ between copies."""
    vbds, vifs = map(xenapi.VBD.get_record, vm["VBDs"]), map(xenapi.VIF.get_record, vm["VIFs"])
    records = [vm, *(x | {"network": xenapi.network.get_name_label(x["network"])} for x in vifs)]
    for vbd in vbds:
        records += [vbd, xenapi.VDI.get_record(vbd["VDI"]) | {"physical_utilisation": ""}]
    return [IDENTITY.sub("", str(field)) for record in records for field in record.items()]


@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([Phase.explicit], id="all and no parts"),
        pytest.param([Phase.generate, Phase.shrink], id="random parts", marks=pytest.mark.nightly),
    ],
)
def test_both_routes_create_the_same_records(
    pool: RunningPool, xenapi: Any, tmp_path: Path, phases: list[Phase]
) -> None:
    @settings(max_examples=4, phases=phases, deadline=None, suppress_health_check=list(HealthCheck))
    @given(
        parts=st.lists(st.sampled_from(PARTS), unique=True), system=st.sampled_from(["win9", "os2"])
    )
    @example(parts=PARTS, system="windows2019srv_64Guest")
    @example(parts=[], system="os2")
    def compare(parts: list[str], system: str) -> None:
        guest = f'<OperatingSystemSection vmw:osType="{system}"/>'
        file, task = (
            write_ova(tmp_path, disk("a") + "".join(parts), guest),
            xenapi.task.create("", ""),
        )
        by_cli = created(pool, xenapi, "import", file)
        assert ask(pool, "PUT", "/import_file", file.read_bytes(), task_id=task)[0] == 200
        by_http = xenapi.VM.get_record(
            *re.findall(r"OpaqueRef:[\w-]+", xenapi.task.get_result(task))
        )
        assert without_identity(xenapi, by_cli) == without_identity(xenapi, by_http)
        assert by_cli["platform"]["hardware-version"] == "3"
        assert (WINDOWS_PLATFORM.items() <= by_cli["platform"].items()) == system.startswith("win")
        assert bool(by_cli["NVRAM"]) == (by_cli["HVM_boot_params"].get("firmware") == "uefi")

    compare()


def test_networks_are_mapped_and_a_mac_address_is_kept_only_once(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    dmz, other = xenapi.network.create({"name_label": "dmz"}), "00:50:56:aa:00:02"
    nics = vmware_nic("id=66", 192, Address=MAC.upper()) + vmware_nic("wlan", 1184, Address=other)
    words = ("import", str(write_ova(tmp_path, VM + nics)), "--keep-macs")
    vm = created(pool, xenapi, *words, "--network", "id=66=dmz")
    (wlan,) = xenapi.network.get_by_name_label("wlan")
    vifs = map(xenapi.VIF.get_record, vm["VIFs"])
    assert [(x["network"], x["MAC"]) for x in vifs] == [(dmz, MAC), (wlan, other)]
    assert vm["other_config"]["nic-names"] == "0=ens192 1=ens161"
    assert "has this address" in " ".join(vmpool(pool, "vm", *words, code={1, 2}).stderr.split())


@pytest.mark.parametrize(
    ("mac", "option", "reason"),
    [
        ("01:00:5e:00:00:01", "--keep-macs", "multicast"),
        ("00:50:56", "--keep-macs", "malformed"),
        (MAC, "--network=lan=nowhere", "nowhere"),
        (MAC, "--network=wan=dmz", "Their networks: lan"),
        (MAC, "--network=dmz", "OLD=NEW"),
    ],
)
def test_bad_input_is_refused_before_a_disk_is_read(
    pool: RunningPool, xenapi: Any, tmp_path: Path, *, mac: str, option: str, reason: str
) -> None:
    xenapi.network.create({"name_label": "dmz"})
    (tmp_path / "vm.ovf").write_bytes(ovf(VM + vmware_nic("lan", 192, Address=mac)))
    (tmp_path / "a.img").write_bytes(b"QFI\xfb damaged")
    done = vmpool(pool, "vm", "import", str(tmp_path / "vm.ovf"), option, code={1, 2})
    assert reason in " ".join(done.stderr.split())


def test_a_partition_table_selects_the_defaults_of_a_disk_image(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    (image := tmp_path / "desk.raw").write_bytes(gpt(EFI, MICROSOFT_RESERVED))
    done = vmpool(pool, "vm", "import", str(image))
    assert "using UEFI and the settings for Windows" in done.stderr
    nvram = xenapi.VM.get_NVRAM(xenapi.VM.get_by_uuid(done.stdout.strip()))
    assert {x.name[:4] for x in decode_variables(nvram["EFI-variables"])} == {"Boot"}
    done = vmpool(pool, "vm", "import", str(image), "--firmware=bios", "--os=linux")
    assert "using BIOS and virtio" in done.stderr


def test_os_windows_selects_the_settings_of_the_template(pool: RunningPool, xenapi: Any) -> None:
    template = xenapi.VM.get_record(*xenapi.VM.get_by_name_label("Windows 11 or Server"))
    template["platform"]["hardware-version"] = "3"  # As in a clone of the template.
    vm = created(pool, xenapi, "create", "desk", "--os=windows")
    for field in ("platform", "HVM_boot_params", "memory_dynamic_max", "VCPUs_max", "NVRAM"):
        assert vm[field] == template[field]
    assert vm["VTPMs"]
    old = created(pool, xenapi, "create", "old", "--os=windows", "--firmware=bios")
    assert WINDOWS_PLATFORM.items() <= old["platform"].items()
    assert old["platform"].get("secureboot") != "true"
    assert not old["VTPMs"]
