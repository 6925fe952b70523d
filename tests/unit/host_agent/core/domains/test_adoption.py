"""Parsing a foreign domain, and the settings that its adopted VM retains."""

from xml.etree.ElementTree import Element, tostring

import pytest

from host_agent.core.domains.addresses import drive_position
from shared.protocol.messages import DomainState
from shared.protocol.requests.found_domains import HARDWARE, FoundDisk, FoundNic
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import InvalidValue
from shared.xenapi.vm_keys import CLOUD_INIT
from tests.unit.host_agent.core.domains.foreign_domains import (
    DISK,
    MAC,
    VM,
    definition,
    found,
    header,
    started,
)


def test_an_ordinary_domain_can_be_adopted_with_all_that_it_has() -> None:
    domain = found(definition())
    assert domain.obstacles == ()
    assert (domain.name, domain.uuid, domain.boot_order) == ("web", VM, "c")
    assert (domain.memory_max, domain.memory, domain.vcpus_max, domain.vcpus) == (
        2 << 30,
        1 << 30,
        4,
        2,
    )
    assert domain.disks == (
        FoundDisk(device="vda", source="/data/web.qcow2", format="qcow2", size=1 << 30, taken=7),
    )
    assert domain.nics == (FoundNic(mac=MAC, bridge="virbr0", network="default"),)


def test_its_vm_starts_again_with_the_same_hardware() -> None:
    domain = started(found(definition()).hardware)
    machine, cpu, clock = domain.find("os/type"), domain.find("cpu"), domain.find("clock")
    assert machine is not None
    assert cpu is not None
    assert clock is not None
    assert (machine.get("machine"), cpu.get("mode")) == ("pc-q35-7.2", "host-passthrough")
    assert (clock.get("offset"), len(domain.findall("clock"))) == ("localtime", 1)
    # Its guest finds the interface in the same place, and so under the same name.
    assert domain.find("devices/interface/address[@bus='0x01']") is not None
    assert domain.find("devices/interface/model[@type='e1000e']") is not None
    assert len(domain.findall("devices/interface/model")) == 1
    assert domain.find("devices/disk/source[@file='/data/new.qcow2']") is not None
    assert domain.find("devices/disk/address[@bus='0x04']") is not None
    assert domain.findtext("devices/rng/backend") == "/dev/urandom"


def test_disk_and_nic_tuning_is_preserved_or_reported_as_a_change() -> None:
    tuned = definition().replace(
        "<driver name='qemu' type='qcow2'/>",
        "<driver name='qemu' type='qcow2' cache='writethrough' io='threads' discard='ignore' iothread='1'/>"
        "<iotune><total_iops_sec>100</total_iops_sec></iotune>",
    )
    tuned = tuned.replace(
        "<model type='e1000e'/>",
        "<model type='virtio'/><driver name='vhost' queues='4'/><mtu size='9000'/><rom bar='off'/>",
    )
    domain = found(tuned)
    assert domain.changes == (
        "writes to vda with cache none instead of writethrough",
        "loses settings of vda: iotune, iothread",
        f"loses settings of {MAC.upper()}: rom",
    )
    devices = started(domain.hardware).find("devices")
    assert devices is not None
    (driver,) = devices.findall("disk/driver")
    kept = {name: driver.get(name) for name in ("type", "cache", "io", "discard", "iothread")}
    assert kept == {
        **{"type": "qcow2", "cache": "none", "io": "threads", "discard": "ignore"},
        "iothread": None,
    }
    assert [x.attrib for x in devices.findall("interface/driver")] == [
        {"name": "vhost", "queues": "4"}
    ]
    assert [x.get("size") for x in devices.findall("interface/mtu")] == ["9000"]


def test_other_domain_settings_are_preserved_or_reported_as_a_change() -> None:
    settings = "<description>for the shop</description><on_crash>restart</on_crash>"
    menu = "<boot dev='hd'/><bootmenu enable='yes' timeout='3000'/>"
    domain = found(definition("<graphics type='vnc' listen='0.0.0.0'/>", settings, menu))
    assert (domain.description, domain.restarts_after_crash) == ("for the shop", True)
    assert domain.changes[0] == "serves VNC only through the pool instead of at a host address"
    assert started(domain.hardware).find("os/bootmenu[@timeout='3000']") is not None


@pytest.mark.parametrize("secure", ["yes", "no"])
def test_uefi_and_secure_boot_are_settings_of_the_vm(secure: str) -> None:
    loader = (
        f"<loader readonly='yes' secure='{secure}' type='pflash'>/usr/share/OVMF/CODE.fd</loader>"
    )
    domain = found(definition(os=loader))
    assert domain.obstacles == ()
    assert (domain.has_uefi, domain.has_secure_boot) == (True, secure == "yes")
    assert "/usr/share" not in domain.hardware
    # libvirt may have been left to choose the files.
    chosen = definition().replace("<os>", "<os firmware='efi'>")
    assert found(definition(os=loader), later=chosen).has_uefi


def test_a_vm_with_other_vcpus_has_them_in_one_socket() -> None:
    hardware = found(definition()).hardware
    assert started(hardware).find("cpu/topology") is not None
    topology = started(hardware, vcpus_max=3).find("cpu/topology")
    assert topology is not None
    assert topology.attrib == {"sockets": "1", "cores": "3", "threads": "1"}


DRIVE = "<disk type='file' device='cdrom'><target dev='sda' bus='sata'/><readonly/></disk>"


def test_an_empty_drive_stays_and_new_ones_are_on_a_bus_that_the_machine_has() -> None:
    cd = DiskConfig(device="hdc", source="/iso/a.iso", read_only=True, is_cdrom=True)
    domain = started(found(definition(DRIVE)).hardware, disks=(cd,))
    targets = [disk.attrib for disk in domain.iterfind("devices/disk/target")]
    assert targets == [{"dev": "hdc", "bus": "sata"}, {"dev": "sda", "bus": "sata"}]


@pytest.mark.parametrize(
    ("xml", "reason"),
    [
        (
            definition("<hostdev mode='subsystem' type='pci'/>"),
            "an unsupported device of type hostdev",
        ),
        (definition("<filesystem type='mount'/>"), "an unsupported device of type filesystem"),
        (definition("<rng model='virtio'><backend model='egd'><source/></backend></rng>"), "rng"),
        (definition(settings="<launchSecurity type='sev'/>"), "unsupported setting launchSecurity"),
        (definition().replace("dev='vda' bus='virtio'", "dev='fda' bus='fdc'"), "drive fda"),
        (definition("<tpm><backend type='passthrough'/></tpm>"), "device of this host"),
        (definition("<tpm><backend type='emulator' version='1.2'/></tpm>"), "version 2.0"),
        (definition("<tpm><backend type='emulator'><encryption/></backend></tpm>"), "encrypted"),
        (definition().replace("file='/images/web.qcow2'", "dev='/dev/vg/web'"), "not a file"),
        (definition().replace("/images/web", "/images/gone"), "disk vda cannot be read"),
        (definition().replace("type='network'", "type='direct'"), "not on a bridge"),
        (
            definition(DRIVE.replace("<target", "<source file='/a.iso'/><target")),
            "virsh change-media web sda --eject",
        ),
        (definition(os="<loader type='rom'>/srv/bios.bin</loader>"), "custom firmware"),
        (definition().replace("arch='x86_64'", "arch='aarch64'"), "for x86_64"),
    ],
)
def test_a_setting_that_cannot_be_preserved_prevents_adoption(xml: str, reason: str) -> None:
    obstacles = found(xml).obstacles
    assert len(obstacles) == 1
    assert reason in obstacles[0]


@pytest.mark.parametrize(
    ("image", "reason"),
    [
        (header(backing=512), "overlay"),
        (header(encryption=2), "encrypted"),
        (header(features=4), "external data file"),
        (b"\0" * 80, "is not qcow2"),
    ],
)
def test_an_image_that_no_sr_can_have_is_an_obstacle(image: bytes, reason: str) -> None:
    (obstacle,) = found(definition(), image=image).obstacles
    assert reason in obstacle


def test_the_overlay_of_a_pools_own_domain_is_left_to_the_leader() -> None:
    domain = found(definition(), image=header(backing=512), incarnation=3)
    assert (domain.obstacles, domain.disks[0].is_overlay) == ((), True)


def test_libvirt_state_outside_the_definition_is_an_obstacle() -> None:
    saved = found(definition(), has_saved_memory=True, snapshots=1).obstacles
    assert [text.rpartition("virsh ")[2] for text in saved] == [
        "managedsave-remove",
        "snapshot-delete",
    ]


def test_a_definition_that_was_edited_since_the_start_is_an_obstacle() -> None:
    assert found(definition(), later=definition().replace(DISK, "")).obstacles != ()


def test_hardware_from_any_source_cannot_name_a_file_of_the_host() -> None:
    """A VM's platform can be set by its administrator, who has no rights on the hosts."""
    written = """<domain><os><type machine='pc'>hvm</type><loader>/etc/shadow</loader></os><devices>
      <rng model='virtio'><backend model='random'>/dev/sda</backend></rng>
      <input type='evdev'><source dev='/dev/input/event0'/></input><emulator>/tmp/evil</emulator>
      <hostdev/><filesystem/><disk device='cdrom'><source file='/etc/shadow'/><target dev='sda'/></disk>
      </devices></domain>"""
    domain = started(written, disks=(), nics=())
    texts = [text for x in domain.iter() for text in (*x.attrib.values(), x.text or "")]
    assert [text for text in texts if text.startswith("/")] == []
    assert [x.tag for x in domain.iterfind("devices/*") if x.tag in {"hostdev", "filesystem"}] == []


def test_hardware_that_is_not_valid_xml_is_refused() -> None:
    with pytest.raises(InvalidValue):
        started("<domain>")


def test_user_hardware_that_could_exhaust_the_host_is_dropped() -> None:
    """A watchdog that dumps writes the guest's memory to the host's disk each time that the guest lets it run out."""
    hardware = """<domain><devices><watchdog model='i6300esb' action='dump'/>
      <video><model type='qxl' ram='268435456' vram='65536' vgamem='x' heads='1'/></video></devices></domain>"""
    domain = started(hardware)
    (watchdog,), (video,) = (
        domain.findall("devices/watchdog"),
        domain.findall("devices/video/model"),
    )
    assert watchdog.attrib == {"model": "i6300esb"}
    assert video.attrib == {"type": "qxl", "vram": "65536", "heads": "1"}
    many = f"<domain><devices>{30 * '<video><model/></video>'}</devices></domain>"
    assert len(started(many).findall("devices/video")) == 4
    kept = "<domain><devices><watchdog model='i6300esb' action='poweroff'/></devices></domain>"
    assert started(kept).find("devices/watchdog[@action='poweroff']") is not None


def test_a_link_that_is_down_now_or_at_the_next_start_is_reported() -> None:
    down = definition().replace("</interface>", "<link state='down'/></interface>")
    for domain in (found(down, later=definition()), found(definition(), later=down)):
        assert [nic.is_disconnected for nic in domain.nics] == [True]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("<source network", "<source portgroup='dmz' network"),
        ("</interface>", "<port isolated='yes'/></interface>"),
    ],
)
def test_an_interface_that_would_lose_its_isolation_prevents_the_adoption(
    old: str, new: str
) -> None:
    (obstacle,) = found(definition().replace(old, new)).obstacles
    assert obstacle.startswith("its interface")


def ata_disk(name: str, unit: int, more: str = "") -> str:
    return f"""<disk type='file' device='disk'><driver type='qcow2'/>{more}
      <source file='/images/web.qcow2'/><target dev='{name}' bus='sata'/><serial>{name}</serial>
      <address type='drive' controller='0' bus='0' target='0' unit='{unit}'/></disk>"""


def drives_of(domain: Element) -> list[tuple[str, str | None, str | None]]:
    """Return the position or else the bus, the serial number and the kind of each drive."""
    return [
        (
            drive_position(x) or x.findall("target")[0].attrib["bus"],
            x.findtext("serial"),
            x.get("device"),
        )
        for x in domain.iterfind("devices/disk")
    ]


def test_the_boot_disk_comes_first_and_disks_keep_their_ports_if_another_is_removed() -> None:
    disks = ata_disk("sdb", 1) + ata_disk("sdc", 2, "<boot order='1'/>")
    domain = found(definition(disks + DRIVE, os=""))
    assert ([x.device for x in domain.disks], domain.cd_drives) == (["sdc", "vda", "sdb"], ("sda",))
    assert (domain.obstacles, domain.has_sata_disks) == ((), False)
    own = [DiskConfig(device=name, source=f"/data/{name}") for name in ("vda", "vdb")]
    own += [DiskConfig(device=name, source="", is_cdrom=True) for name in ("hdc", "hdd")]
    numbers = {"vda": 0, "vdb": 2, "hdc": 3, "hdd": 4}

    drives = drives_of(started(domain.hardware, disks=tuple(own), drive_numbers=numbers))

    assert drives[:2] == [("sata2", "sdc", "disk"), ("sata1", "sdb", "disk")]
    assert len({position for position, _, _ in drives}) == len(drives) == 4


def test_the_disk_type_overrides_the_adopted_bus() -> None:
    domain = found(definition().replace(DISK, ata_disk("sda", 0)))
    assert domain.has_sata_disks
    assert drives_of(started(domain.hardware)) == [("sata0", "sda", "disk")]
    virtio = started("", platform={HARDWARE: domain.hardware, "disk_type": "virtio"})
    assert drives_of(virtio) == [("virtio", "sda", "disk")]


def test_a_halted_domain_is_adopted_without_its_cd() -> None:
    drive = DRIVE.replace("<target", "<source file='/iso/windows.iso'/><target")
    domain = found(definition(drive), state=DomainState.SHUTOFF)
    assert domain.obstacles == ()
    assert "has no medium in its CD drive sda" in domain.changes


@pytest.mark.parametrize("unit", ["0x1", "99999"])
def test_a_drive_with_an_unusable_address_gets_a_free_position(unit: str) -> None:
    hardware = found(definition().replace(DISK, ata_disk("sda", 5))).hardware
    domain = started(hardware.replace('unit="5"', f'unit="{unit}"'))
    assert drives_of(domain) == [("sata0", "sda", "disk")]


@pytest.mark.parametrize("platform", [{}, {"disk_type": "sata"}])
def test_a_read_only_disk_is_on_virtio_because_sata_cannot_be_read_only(
    platform: dict[str, str],
) -> None:
    hardware = found(definition().replace(DISK, ata_disk("sda", 0))).hardware
    disk = DiskConfig(device="vda", source="/data/seed", read_only=True)
    domain = started("", platform={HARDWARE: hardware, **platform}, disks=(disk,))
    assert drives_of(domain) == [("virtio", "sda", "disk")]


def test_a_tpm_whose_state_is_encrypted_until_the_next_start_prevents_the_adoption() -> None:
    tpm = "<tpm><backend type='emulator' version='2.0'>{}</backend></tpm>"
    domain = found(definition(tpm.format("<encryption/>")), later=definition(tpm.format("")))
    assert "encrypted" in "".join(domain.obstacles)


def test_a_guest_that_a_restored_pool_has_forgotten_keeps_grub_and_its_cloud_identity() -> None:
    boot = {"bootloader": "pygrub", "bootloader_args": "--entry=1", "kernel_args": "quiet"}
    own = started("", platform={CLOUD_INIT: "i=1;h=web"}, disks=(), nics=(), **boot)
    domain = found(tostring(own, encoding="unicode"), incarnation=2)
    assert (domain.obstacles, domain.kernel, domain.cloud_identity) == ((), "", "i=1;h=web")
    assert {name: getattr(domain, name) for name in boot} == boot


def test_smbios_strings_are_kept_or_named_with_a_remedy() -> None:
    def with_entry(name: str) -> str:
        entries = f"<entry name='{name}'>SN-1</entry><entry name='uuid'>{VM}</entry>"
        tables = f"<sysinfo type='smbios'><system>{entries}</system></sysinfo>"
        return definition(settings=tables, os="<smbios mode='sysinfo'/>")

    domain = found(with_entry("serial"))
    assert (domain.obstacles, domain.bios_strings) == ((), {"system-serial-number": "SN-1"})
    (obstacle,) = found(with_entry("sku")).obstacles
    assert obstacle.endswith("system/sku: remove that with virsh edit")
