"""`platform:hardware-xml` gives a guest nothing of its host that the pool does not count (I8)."""

from collections.abc import Iterator
from xml.etree.ElementTree import tostring

import pytest

from pool_master.core.rules.capacity.placement import memory_overhead
from pool_master.core.schema.default_records import PLAIN_VM
from shared.hardware.hardware_allow_list import DOMAIN, HARDWARE_RULE, Node, _is_allowed
from shared.protocol.requests.found_domains import HARDWARE
from tests.support.facts import VM, a_pool, running, vm_created
from tests.support.spec import given
from tests.unit.host_agent.core.domains.foreign_domains import MAC, definition, found, started

MIB = 1 << 20
NUMA = "<cpu><numa><cell id='0' cpus='0' memory='2' unit='GiB'/></numa></cpu>"
# The devices of a guest that virt-manager has created.
VIRT_MANAGER = """
  <controller type='usb' index='0' model='qemu-xhci' ports='15'>
    <address type='pci' domain='0x0000' bus='0x02' slot='0x00' function='0x0'/></controller>
  <controller type='pci' index='2' model='pcie-root-port'><model name='pcie-root-port'/>
    <target chassis='2' port='0x11'/></controller>
  <controller type='virtio-serial' index='0'/><controller type='sata' index='0'/>
  <input type='tablet' bus='usb'><address type='usb' bus='0' port='1'/></input>
  <sound model='ich9'/><watchdog model='itco' action='reset'/><memballoon model='virtio'/>
  <video><model type='qxl' ram='65536' vram='65536' vgamem='16384' heads='1' primary='yes'/></video>
"""


def devices(xml: str) -> str:
    return f"<devices>{xml}</devices>"


@pytest.mark.parametrize(
    ("xml", "forbidden"),
    [
        (NUMA, "numa"),
        ("<memoryBacking><hugepages/><locked/></memoryBacking>", "hugepages"),
        ("<features><tcg><tb-cache unit='GiB'>8</tb-cache></tcg></features>", "tb-cache"),
        ("<features><kvm><dirty-ring state='on' size='65536'/></kvm></features>", "dirty-ring"),
        ("<os><type machine='microvm'>hvm</type></os>", "microvm"),
        (devices("<memory model='dimm'><target><size>9</size></target></memory>"), "dimm"),
        (devices("<video><model><acceleration accel3d='yes'/></model></video>"), "accel3d"),
        (devices("<video><driver name='vhostuser'/></video>"), "vhostuser"),
        (devices("<input type='evdev'/>"), "evdev"),
        (devices("<rng><backend model='random'>secret</backend></rng>"), "<rng"),
        (devices("<controller type='scsi'><driver queues='1023'/></controller>"), "1023"),
        (devices("<disk device='cdrom' rawio='yes'><target dev='sda'/></disk>"), "rawio"),
    ],
)
def test_hardware_outside_the_list_is_refused_removed_and_ignored(xml: str, forbidden: str) -> None:
    hardware = f"<domain>{xml}</domain>"
    assert forbidden not in tostring(started(hardware), encoding="unicode")
    example = given(*a_pool(1), vm_created())
    record = PLAIN_VM | {"uuid": "", "platform": {HARDWARE: hardware}}
    for call in (("VM.add_to_platform", VM, HARDWARE, hardware), ("VM.create", record)):
        refusal = example.when_called(*call).refusal
        assert refusal is not None
        assert "not allowed: domain/" in refusal.parameters[1]
    example.when_called("VM.import_record", record, [], [], {}).then_apply()
    assert not any(forbidden in str(vm.config.platform) for vm in example.guests.values())
    assert any(f"platform:{HARDWARE} was changed" in x.body for x in example.pool.alerts.values())


def nodes(node: Node) -> Iterator[Node]:
    yield node
    for child in node.children.values():
        yield from nodes(child)


@pytest.mark.parametrize("value", ["/etc/shadow", "../x", "a,b=c", "9" * 100])
def test_no_listed_attribute_or_text_takes_a_path_an_option_or_any_number(value: str) -> None:
    for node in nodes(DOMAIN):
        assert not any(_is_allowed(value, x) for x in (*node.attributes.values(), node.text))


def test_an_ordinary_guest_keeps_all_its_hardware() -> None:
    domain = found(definition(VIRT_MANAGER))
    assert not any("hardware" in change for change in domain.changes)
    assert HARDWARE_RULE.check(domain.hardware) == (domain.hardware, "")


def test_adoption_lists_the_hardware_that_is_not_allowed() -> None:
    domain = found(definition().replace("<acpi/>", "<acpi/><tcg/>"))
    assert "loses hardware settings: domain/features/tcg" in domain.changes


def test_a_guest_keeps_the_balloon_and_the_mtu_that_the_pool_relies_on() -> None:
    nic = f"<interface><mac address='{MAC}'/><mtu size='68'/></interface>"
    hardware = f"<domain><devices><memballoon model='none'/>{nic}</devices></domain>"
    domain = started(hardware, memory_target=64 * MIB)
    assert domain.find("devices/memballoon[@model='virtio']") is not None
    assert domain.find("devices/interface/mtu[@size='1500']") is not None


@pytest.mark.parametrize(
    ("platform", "extra_mib"),
    [
        ({"videoram": "8"}, 0),
        ({"videoram": "256"}, 240),
        ({HARDWARE: f"<domain>{devices(VIRT_MANAGER)}</domain>"}, 112),
    ],
)
def test_video_memory_is_counted(platform: dict[str, str], extra_mib: int) -> None:
    plain, changed = (given(*a_pool(1), vm_created(platform=x)).vm() for x in ({}, platform))
    assert memory_overhead(changed) - memory_overhead(plain) == extra_mib * MIB


def test_counted_video_memory_does_not_change_while_the_vm_runs() -> None:
    example = given(*a_pool(1), *running(platform={"videoram": "64"}))
    for call in (
        ("VM.set_platform", VM, {"videoram": "256"}),
        ("VM.add_to_platform", VM, HARDWARE, f"<domain>{devices(VIRT_MANAGER)}</domain>"),
        ("VM.remove_from_platform", VM, "videoram"),
    ):
        refusal = example.when_called(*call).refusal
        assert refusal is not None
        assert "video memory" in refusal.parameters[0]


def test_the_hardware_that_release_0_2_0_has_stored_stays_allowed() -> None:
    machine, reader = "<os><type machine='q35'/></os>", devices("<controller type='ccid'/>")
    domain = started(f"<domain>{machine}{reader}</domain>")
    assert domain.find("os/type[@machine='q35']") is not None
    assert domain.find("devices/controller[@type='ccid']") is not None
