"""Another host's libvirt can send only the announced guest, and has no other access."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from host_agent.core.domains.migration_xml import xml_for_migration
from host_agent.core.domains.pygrub import GRUB_IMAGE
from host_agent.core.domains.xml import DomainEmulation, domain_name, domain_xml
from host_agent.core.incoming_migration.calls import NotAllowed, Procedure, read_call, refusal_reply
from host_agent.core.incoming_migration.definitions import (
    assert_expected,
    with_local_backing_chains,
)
from shared.protocol.messages import IncomingVmPermit, UefiConfig
from tests.support.lab.libvirt_calls import message, migration_call, open_call
from tests.unit.host_agent.core.incoming_migration.arrivals import (
    ARRIVAL,
    CONFIG,
    CONSOLE,
    DISK,
    DRIVER,
    KERNEL,
    OTHER,
    VM,
    XML,
)

EMPTY: Final[Mapping[str, str]] = {}


def arrive(
    xml: str = XML, *, cookie: str = "", finishes: bool = False, others: Mapping[str, str] = EMPTY
) -> None:
    procedure = Procedure.FINISH if finishes else Procedure.PREPARE
    texts = {"destination_xml": xml, "migrate_uri": "tcp://10.0.0.2"} | dict(others)
    call = read_call(migration_call(procedure, texts, cookie), DRIVER)
    assert call.procedure is procedure
    assert_expected(call, ARRIVAL, CONSOLE)


def test_the_announced_guest_arrives() -> None:
    arrive()
    cookie = f"<qemu-migration><feature name='persistent'/>{XML}</qemu-migration>"
    arrive(cookie=cookie, finishes=True, others={"destination_name": domain_name(VM)})


def test_a_guest_from_another_pool_has_at_most_its_declared_memory() -> None:
    def arrive_with(memory: str, arrival: IncomingVmPermit) -> None:
        xml = XML.replace(f'<memory unit="b">{1 << 30}</memory>', memory)
        call = read_call(migration_call(Procedure.PREPARE, {"destination_xml": xml}, ""), DRIVER)
        assert_expected(call, arrival, CONSOLE)

    declared = replace(ARRIVAL, memory_max=(1 << 30) - 4096)
    rounded = "<memory unit='KiB'>1048576</memory>"
    cell = "<cell cpus='0' memory='524288' unit='KiB'/>"
    arrive_with(rounded, declared)
    arrive_with(f"{rounded}<cpu><numa>{cell * 2}</numa></cpu>", declared)
    for larger in (
        "<memory unit='KiB'>2097152</memory>",
        "<memory unit='GiB'>2</memory>",
        "<memory>1048576<digit>0</digit></memory>",
        f"{rounded}<cpu><numa>{cell * 3}</numa></cpu>",
    ):
        arrive_with(larger, ARRIVAL)
        with pytest.raises(NotAllowed, match="memory"):
            arrive_with(larger, declared)


def test_dimms_must_be_ordinary_memory_and_count_towards_the_guests_memory() -> None:
    def arrive_with(dimm: str, memory_max: int | None) -> None:
        memory = "<memory>1048576</memory><cpu><numa><cell memory='1048576'/></numa></cpu>"
        xml = XML.replace(f'<memory unit="b">{1 << 30}</memory>', memory)
        parameters = {"destination_xml": xml.replace("</devices>", f"{dimm}</devices>")}
        call = read_call(migration_call(Procedure.PREPARE, parameters, ""), DRIVER)
        assert_expected(call, replace(ARRIVAL, memory_max=memory_max), CONSOLE)

    dimm = "<memory model='dimm'><target><size unit='KiB'>1048576</size></target></memory>"
    arrive_with(dimm, 2 << 30)
    for other, memory_max in (
        (dimm * 2, 2 << 30),
        (dimm.replace("KiB", "GiB"), 2 << 30),
        (dimm.replace("dimm", "virtio-mem"), None),
        (dimm.replace("<target>", "<source><pagesize>2048</pagesize></source><target>"), None),
    ):
        with pytest.raises(NotAllowed, match="memory"):
            arrive_with(other, memory_max)


def test_a_guest_with_uefi_and_adopted_devices_is_accepted() -> None:
    adopted = replace(CONFIG, kernel="", has_vtpm=True, uefi=UefiConfig())
    xml = domain_xml(adopted, DomainEmulation(driver="qemu"))
    with_files = xml.replace(
        "</os>",
        "<loader readonly='yes'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>"
        f"<nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'>/var/lib/libvirt/qemu/nvram/vmpool-{VM}_VARS.fd</nvram></os>",
    ).replace(
        "</devices>",
        "<emulator>/usr/bin/qemu-system-x86_64</emulator><sound model='ich9'/>"
        "<rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>"
        "<channel type='spicevmc'/></devices>",
    )
    arrive(with_files)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (DISK, "/etc/shadow"),
        (DISK, "shadow"),
        (f'file="{DISK}"', 'dev="/dev/sda"'),
        (f'file="{DISK}"', 'dev="swapfile"'),
        ("pool/b", "pool/c"),
        ('protocol="rbd"', 'protocol="nbd"'),
        (KERNEL, "/boot/vmlinuz"),
        (CONSOLE, "/etc/cron.d/mine"),
        ("br0", "storage"),
        (f"<uuid>{VM}", f"<uuid>{OTHER}"),
        (f"<name>vmpool-{VM}", f"<name>vmpool-{OTHER}"),
        ("</devices>", "<hostdev mode='subsystem' type='pci'/></devices>"),
        ("</devices>", "<filesystem type='mount'><source dir='/'/></filesystem></devices>"),
        ("</devices>", "<filesystem type='mount'><source dir='etc'/></filesystem></devices>"),
        ("</devices>", "<emulator>/tmp/mine</emulator></devices>"),
        ("</devices>", "<serial type='tcp'><source host='0.0.0.0' service='1'/></serial></devices>"),
        ("</devices>", "<tpm><backend type='passthrough'><device path='/dev/tpm0'/></backend></tpm></devices>"),
        ("</devices>", "</devices><seclabel type='none'/>"),
        ("</devices>", "</devices><seclabel type='dynamic' model='selinux'/><seclabel type='none' model='dac'/>"),
        ("</devices>", "</devices><seclabel type='static' model='dac'><label>+0:+0</label></seclabel>"),
        ("</devices>", "</devices><x:commandline xmlns:x='http://libvirt.org/schemas/domain/qemu/1.0'/>"),
        ("<domain ", "<!DOCTYPE x [<!ENTITY y SYSTEM 'file:///etc/shadow'>]><domain "),
        ("<domain ", "<?xml version='1.0' encoding='UTF-7'?><domain "),
        ("</domain>", ""),
    ],
)  # fmt: skip
def test_a_definition_that_names_other_resources_of_this_host_is_refused(
    old: str, new: str
) -> None:
    changed = XML.replace(old, new, 1)
    assert changed != XML
    with pytest.raises(NotAllowed):
        arrive(changed)
    # What libvirt keeps for the next start comes beside it.
    if "<?" not in new and "<!" not in new:
        with pytest.raises(NotAllowed):
            arrive(cookie=f"<qemu-migration>{changed}</qemu-migration>")


def test_the_destination_resolves_the_backing_chains_itself() -> None:
    """Otherwise its libvirt reads that from headers, which a thief with the storage can write."""
    base, others = "/srv/vms/base.qcow2", {"destination_xml": XML, "migrate_uri": "tcp://10.0.0.2"}
    data = migration_call(Procedure.PREPARE, others)

    def images(file: Path, image_format: str) -> list[Path]:
        assert (file, image_format) == (Path(DISK), "qcow2")
        return [file, Path(base)]

    told = with_local_backing_chains(data, read_call(data, DRIVER), images)
    assert int.from_bytes(told[:4], "big") == len(told)
    xml = dict(read_call(told, DRIVER).texts)["destination_xml"]
    disk, ceph = fromstring(xml).findall("devices/disk")
    (above,) = disk.findall("backingStore")
    assert [source.get("file") for source in above.findall("source")] == [base]
    assert [len(below) for below in above.findall("backingStore")] == [0]
    assert ceph.find("backingStore") is None

    twice = migration_call(Procedure.PREPARE, others | {"persist_xml": XML})
    with pytest.raises(NotAllowed):
        with_local_backing_chains(twice, read_call(twice, DRIVER), images)


@pytest.mark.parametrize(
    "others",
    [
        {"migrate_uri": "unix:///etc/cron.d/mine"},
        {"disks_uri": "unix:///run/mine"},
        {"listen_address": "0.0.0.0"},
        {"persistent_xml": XML},
        {"destination_name": f"vmpool-{OTHER}"},
    ],
)
def test_an_incoming_guest_must_use_the_usual_parameters_and_name(others: dict[str, str]) -> None:
    with pytest.raises(NotAllowed):
        arrive(others=others)


@pytest.mark.parametrize(
    "data",
    [
        # DOMAIN_CREATE_XML, CONNECT_LIST_ALL_DOMAINS, DOMAIN_OPEN_CONSOLE, and QEMU's and the
        # administrator's programs.
        *(message(number) for number in (10, 273, 201)),
        message(Procedure.CLOSE, program=0x20008087),
        message(Procedure.CLOSE, program=0x06900690),
        # With file descriptors, and the content of a stream.
        *(message(Procedure.CLOSE, kind=kind) for kind in (3, 4)),
        open_call("test:///default"),
        open_call("qemu+ext:///system?command=/bin/reboot"),
        migration_call(Procedure.PREPARE, {"destination_xml": XML})[:200],
        b"",
    ],
)
def test_calls_that_no_migration_needs_are_refused(data: bytes) -> None:
    with pytest.raises(NotAllowed):
        read_call(data, DRIVER)


def test_the_auxiliary_calls_of_a_migration_are_forwarded() -> None:
    assert read_call(open_call(DRIVER), DRIVER).procedure is Procedure.OPEN
    assert read_call(message(1, kind=2, program=0x6B656570), DRIVER).procedure is None
    for number in (2, 60, 66, 360, 361):
        assert read_call(message(number), DRIVER).procedure == number


def test_a_refusal_answers_the_call() -> None:
    answer = refusal_reply(message(10), "no")
    assert int.from_bytes(answer[:4], "big") == len(answer)
    assert b"no\0\0" in answer


@pytest.mark.parametrize(
    ("changes", "has_grub"),
    [({}, True), ({"kernel": KERNEL}, False), ({"uefi": UefiConfig()}, False)],
)
def test_a_paravirtual_guest_arrives_with_grub_unless_it_has_a_kernel_or_uefi(
    changes: dict[str, object], *, has_grub: bool
) -> None:
    wanted = replace(CONFIG, **{"kernel": "", "bootloader": "/usr/bin/pygrub", **changes})
    emulation = DomainEmulation(driver="qemu", grub_image=GRUB_IMAGE)
    xml = domain_xml(replace(wanted, kernel_args="root=/dev/vda"), emulation)
    assert (GRUB_IMAGE in xml) == has_grub
    arrive(xml)


def test_an_adopted_guest_arrives_with_the_pools_nvram_file_and_a_persistent_tpm() -> None:
    nvram = "<nvram>/var/lib/libvirt/qemu/nvram/windows_VARS.fd</nvram></os>"
    tpm = "<tpm><backend type='emulator'/></tpm></devices>"
    xml = xml_for_migration(XML.replace("</os>", nvram).replace("</devices>", tpm), ())
    arrive(xml)
    assert 'persistent_state="yes"' in xml
