"""Adopting a foreign domain creates a VM atomically, while the domain runs."""

from typing import Any, Final

import msgspec
import pytest

from pool_master.core.hosts.adoption import describe_unknown_domain
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.reconciler.commands import plan_commands, plan_stale_removals
from pool_master.core.state.network import NetworkConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.boot import domain_config
from shared.protocol.messages import DomainState, EfiVariablesChanged, StartDomain
from shared.protocol.requests.found_domains import HARDWARE, FoundDisk, FoundDomain, FoundNic
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NetworkRef, PifRef, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    MIB,
    VM_UUID,
    a_pool,
    domain_observation,
    host_described,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, Outcome, given
from tests.support.storage import SR, VDI, an_sr, vbd_created, vdi_created

ADOPTED: Final = VmRef(derive_ref("c1", "VM"))
NEW_DISK: Final = VdiRef(derive_ref("c1", "VDI/vda"))
NETWORK: Final = NetworkRef(derive_ref("net", "network"))
MAC: Final = "52:54:00:00:00:01"
KNOWN: Final = f"{derive(VDI, 'VDI')}.qcow2"


def found(**changes: Any) -> FoundDomain:
    values: dict[str, Any] = {
        "uuid": VM_UUID,
        "name": "web",
        "state": DomainState.RUNNING,
        "memory_max": 512 * MIB,
        "memory": 256 * MIB,
        "vcpus_max": 2,
        "vcpus": 1,
        "hardware": "<domain/>",
        "disks": (disk(),),
        "nics": (FoundNic(mac=MAC, network="default"),),
    }
    return FoundDomain(**{**values, **changes})


def disk(source: str = "/srv/disks/web.qcow2") -> FoundDisk:
    return FoundDisk(device="vda", source=source, format="qcow2", size=GIB)


def a_host(*more: ev.Event) -> Example:
    """A host with an SR in /srv/disks, and libvirt's network `default`."""
    network = nev.NetworkCreated(
        network=NETWORK, uuid=derive("net", "network"), config=NetworkConfig(bridge="virbr0")
    )
    pif = nev.PifIntroduced(
        pif=PifRef(derive_ref("net", "PIF")),
        uuid=derive("net", "PIF"),
        host=HOST,
        network=NETWORK,
        device="eth0",
        libvirt_network="default",
    )
    return given(*a_pool(), *an_sr(1), network, pif, *more)


def adopting(domain: FoundDomain | None = None, *more: ev.Event) -> Example:
    """The host has been asked to make the domain the pool's, and has not answered."""
    return asked(a_host(*more), domain or found()).then_apply()


def asked(example: Example, domain: FoundDomain) -> Outcome:
    return example.when_called("host.adopt", HOST, msgspec.json.encode(domain).decode())


def test_a_running_guest_becomes_a_vm_once_its_host_has_made_it_the_pools() -> None:
    example = adopting()
    vm = example.vm(ADOPTED)
    assert (vm.uuid, vm.power_state, vm.scheduled_to_be_resident_on) == (
        VM_UUID,
        PowerState.HALTED,
        HOST,
    )
    assert example.when_called("VM.start", ADOPTED, False, False).refusal is not None

    incarnation = example.operation().incarnation
    example.when_done(1, domain_observation(incarnation=incarnation, nics=(MAC,))).then_apply()
    vm = example.vm(ADOPTED)
    assert (vm.power_state, vm.resident_on) == (PowerState.RUNNING, HOST)
    assert example.pool.tasks[task(1)].result == f"<value>{ADOPTED}</value>"
    (vbd,) = example.pool.vbds.values()
    (vif,) = example.pool.vifs.values()
    assert (vbd.currently_attached, vbd.device, vif.currently_attached) == (True, "vda", True)


def test_the_host_is_told_to_take_over_what_is_there_and_never_to_start_it() -> None:
    example = adopting()
    ((_, command),) = plan_commands(example.pool, [task(1)])
    assert isinstance(command.action, StartDomain)
    config = command.action.config
    # A paused guest stays paused.
    assert (config.adopts, command.action.start_paused) == (True, True)
    assert config.disks[0].source == f"/srv/disks/{derive('c1', 'VDI/vda')}.qcow2"
    assert (config.nics[0].mac, config.platform[HARDWARE]) == (MAC, "<domain/>")

    example.when_done(1, domain_observation(incarnation=command.incarnation)).then_apply()
    example.when_called("VM.hard_reboot", ADOPTED).then_apply()
    ((_, command),) = plan_commands(example.pool, [task(3)])
    assert command.action.config.adopts is False  # type: ignore[union-attr]


def test_a_domain_with_more_vcpus_than_its_host_has_cpus_can_still_start() -> None:
    example = adopting(found(vcpus_max=64))
    incarnation = example.operation().incarnation
    example.when_done(1, domain_observation(incarnation=incarnation)).then_apply()
    assert example.answer("VM.get_possible_hosts", ADOPTED) == [HOST]


def test_a_domain_that_its_host_does_not_hand_over_leaves_no_vm_behind() -> None:
    example = adopting()
    example.when_failed(1, "OPERATION_NOT_ALLOWED", "it has changed").then_apply()
    assert (example.guests, example.pool.vdis, example.pool.vbds) == ({}, {}, {})
    assert example.pool.tasks[task(1)].error_info == ("OPERATION_NOT_ALLOWED", "it has changed")


def test_a_disk_that_the_pool_knew_before_stays_when_the_adoption_fails() -> None:
    example = adopting(found(disks=(disk(f"/srv/disks/{KNOWN}"),)), vdi_created())
    (vbd,) = example.pool.vbds.values()
    assert vbd.config.VDI == VDI
    example.when_failed(1, "OPERATION_NOT_ALLOWED", "it has changed").then_apply()
    assert list(example.pool.vdis) == [VDI]


def test_a_host_that_is_lost_on_the_way_leaves_no_vm_that_could_start_elsewhere() -> None:
    """Its guest may still be the host's own, which no lease ends."""
    example = adopting()
    example.when_lost().then_apply()
    assert example.guests == {}
    assert plan_stale_removals(example.pool) == []


def test_an_error_after_the_domain_is_the_pools_does_not_give_it_back() -> None:
    example = adopting()
    taken = domain_observation(incarnation=example.operation().incarnation)
    example.when_failed(1, "INTERNAL_ERROR", "autostart", observation=taken).then_apply()
    assert example.vm(ADOPTED).power_state is PowerState.RUNNING


def test_a_halted_domain_becomes_a_halted_vm_whose_definition_is_dropped() -> None:
    example = adopting(found(state=DomainState.SHUTOFF))
    incarnation = example.operation().incarnation
    example.when_done(
        1, domain_observation(DomainState.SHUTOFF, incarnation=incarnation)
    ).then_apply()
    assert example.vm(ADOPTED).power_state is PowerState.HALTED
    ((_, command),) = plan_stale_removals(example.pool)
    assert (command.vm_uuid, command.incarnation) == (VM_UUID, incarnation)


def test_an_incarnation_is_newer_than_any_that_a_host_may_have_seen() -> None:
    example = adopting(found(incarnation=10_000))
    assert example.operation().incarnation > 10_000
    # A VM with this uuid may have been in the pool before, and its incarnations are in the hosts'
    # journals.
    example = adopting()
    assert example.operation().incarnation > len(a_pool())


USED: Final[list[ev.Event]] = [
    vdi_created(),
    vm_created(VmRef("OpaqueRef:user"), derive("user", "VM")),
    vbd_created(vm=VmRef("OpaqueRef:user")),
    vm_started(VmRef("OpaqueRef:user")),
]


@pytest.mark.parametrize(
    ("domain", "before", "reason"),
    [
        (found(obstacles=("it has a hostdev",)), [], "it has a hostdev"),
        (
            found(),
            [vm_created()],
            "the pool already has a VM with its UUID: use that VM, or delete it",
        ),
        (
            found(nics=(FoundNic(mac=MAC, bridge="br9"),)),
            [],
            "no network of the pool uses br9: start it, or choose another with virsh edit",
        ),
        (
            found(disks=(disk(f"/srv/disks/{KNOWN}"),)),
            USED,
            "its disk vda is already in the pool (VDI_IN_USE): detach it from the other VM",
        ),
    ],
)
def test_what_keeps_a_domain_from_being_adopted_is_listed_and_refused_alike(
    domain: FoundDomain, before: list[ev.Event], reason: str
) -> None:
    example = a_host(*before)
    assert describe_unknown_domain(example.pool, HOST, domain)["obstacles"] == reason
    asked(example, domain).then_refused("OPERATION_NOT_ALLOWED", reason)


def test_a_disk_outside_of_all_srs_is_refused_and_its_directory_named() -> None:
    example, domain = a_host(), found(disks=(disk("/elsewhere/web.qcow2"),))
    told = describe_unknown_domain(example.pool, HOST, domain)
    assert (told["directories"], told["obstacles"]) == ("/elsewhere", "")
    asked(example, domain).then_refused(
        "OPERATION_NOT_ALLOWED", "/elsewhere is not an SR of this host; create the SR first"
    )


def test_an_invalid_description_is_refused() -> None:
    for text in ("{", "{}", msgspec.json.encode(found(uuid="../x")).decode()):
        refusal = a_host().when_called("host.adopt", HOST, text).refusal
        assert refusal is not None
        assert refusal.code == "INVALID_VALUE"


def test_a_guest_larger_than_what_is_left_of_its_host_is_refused() -> None:
    refusal = asked(a_host(), found(memory=9 * GIB, memory_max=9 * GIB)).refusal
    assert refusal is not None
    assert refusal.code == "HOST_NOT_ENOUGH_FREE_MEMORY"


def test_a_running_guest_does_not_count_as_unmanaged_memory_against_itself() -> None:
    sizes = {"memory_overhead": 7 * GIB, "memory_unmanaged": 6 * GIB}
    example = a_host(msgspec.structs.replace(host_described(1), **sizes))
    large = {"memory": 6 * GIB, "memory_max": 6 * GIB}
    assert asked(example, found(**large)).refusal is None
    assert asked(example, found(**large, state=DomainState.SHUTOFF)).refusal is not None


def test_a_shared_disk_is_one_vdi_for_all_its_guests() -> None:
    shared = msgspec.structs.replace(disk(f"/srv/disks/{KNOWN}"), is_sharable=True)
    example = a_host(vdi_created(sharable=True), *USED[1:])
    asked(example, found(disks=(shared,))).then_apply()
    assert list(example.pool.vdis) == [VDI]
    assert example.pool.linked_refs("SR.VDIs", SR) == (VDI,)


def test_an_overlay_is_adopted_only_if_the_pool_has_recorded_its_chain() -> None:
    overlay = msgspec.structs.replace(disk(f"/srv/disks/{KNOWN}"), is_overlay=True)
    domain = found(disks=(overlay,), incarnation=3)
    obstacle = "its disk vda has a backing file: scan its SR first"
    asked(a_host(), domain).then_refused("OPERATION_NOT_ALLOWED", obstacle)
    assert adopting(domain, vdi_created()).pool.vbds


def test_a_disconnected_nic_stays_disconnected() -> None:
    example = adopting(found(nics=(FoundNic(mac=MAC, network="default", is_disconnected=True),)))
    assert [vif.config.disconnected for vif in example.pool.vifs.values()] == [True]


WINDOWS: Final = found(
    disks=(msgspec.structs.replace(disk(), device="sda"),),
    cd_drives=("sdb",),
    has_sata_disks=True,
    has_tpm=True,
)
UPDATED: Final = host_described(1, capabilities=("local-vtpm", "live-snapshots"))


def test_a_running_guest_keeps_its_device_names_until_its_next_start() -> None:
    example = adopting(WINDOWS, UPDATED)
    ((_, command),) = plan_commands(example.pool, [task(1)])
    assert isinstance(command.action, StartDomain)
    config = command.action.config
    assert ([x.device for x in config.disks], config.has_vtpm) == (["sda", "sdb"], True)
    assert (config.platform["disk_type"], config.platform["exact-hardware"]) == ("sata", "true")

    example.when_done(1, domain_observation(incarnation=config.incarnation)).then_apply()
    assert [vbd.device for vbd in example.pool.vbds.values()] == ["sda", "sdb"]
    example.when_called("VM.hard_reboot", ADOPTED).then_apply()
    (reboot,) = example.pool.operations_of(example.vm(ADOPTED))
    numbers = domain_config(example.pool, example.vm(ADOPTED), reboot).drive_numbers
    assert numbers == {"vda": 0, "hdc": 1}


def test_a_failed_adoption_does_not_make_the_host_delete_the_tpm_state() -> None:
    example = adopting(WINDOWS, UPDATED)
    example.when_failed(1, "OPERATION_NOT_ALLOWED", "it has changed").then_apply()
    assert (example.pool.vtpms, plan_stale_removals(example.pool)) == ({}, [])


def test_a_tpm_needs_swtpm() -> None:
    assert "swtpm-tools" in str(asked(a_host(), WINDOWS).refusal)


@pytest.mark.parametrize("name", ["vda", "sd<"])
def test_the_names_of_drives_must_be_distinct_and_well_formed(name: str) -> None:
    assert "names of its drives" in str(asked(a_host(), found(cd_drives=(name,))).refusal)


def test_the_uefi_variables_that_the_host_reports_during_the_adoption_are_stored() -> None:
    example = adopting(found(state=DomainState.SHUTOFF))
    incarnation = example.operation().incarnation
    report = EfiVariablesChanged(vm_uuid=VM_UUID, incarnation=incarnation, variables="own")
    example.when_host_reports(with_changes(report, incarnation=incarnation - 1)).then()
    example.when_host_reports(report, number=2).then()
    example.when_host_reports(report).then_apply()
    assert example.vm(ADOPTED).config.NVRAM == {"EFI-variables": "own"}


def test_a_forgotten_guest_of_the_pool_boots_as_before() -> None:
    domain = found(bootloader="pygrub", bootloader_args="--entry=1", cloud_identity="i=1")
    example = adopting(domain)
    config = domain_config(example.pool, example.vm(ADOPTED), example.operation())
    assert (config.bootloader, config.bootloader_args) == ("pygrub", "--entry=1")
    assert config.platform["cloud-init"] == "i=1"


def test_a_host_with_release_0_2_0_adopts_nothing() -> None:
    outdated = with_changes(host_described(1), capabilities=("hvm",))
    assert "install vmpool 0.3.0" in str(asked(a_host(outdated), found()).refusal)


def test_an_adopted_guest_keeps_its_serial_number() -> None:
    example = adopting(found(bios_strings={"system-serial-number": "A1"}))
    config = domain_config(example.pool, example.vm(ADOPTED), example.operation())
    assert config.bios_strings["system-serial-number"] == "A1"
    error = asked(a_host(), found(bios_strings={"system-serial-number": "\n"})).refusal
    assert error is not None
    assert "SMBIOS" in str(error.description)
