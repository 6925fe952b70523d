"""Hosts with different versions and CPUs: new guests get the common baseline.

Other guests stay on hosts that can run them.
"""

from typing import Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.migration.hand_over import migrate_action_to
from pool_master.core.reconciler.commands import plan_all_commands
from shared.protocol.messages import GuestCpu, StartDomain
from tests.support.facts import HOST, HOST_2, VM, a_pool, host_described, running, vm_created
from tests.support.spec import given, request_for

OLDER: Final = {"hypervisor": "7.2.22"}
NEWER: Final = {"hypervisor": "10.0.13"}
# The newer release knows more features of the same CPU, and the older one offers features that have
# since been removed.
OLDER_CPU: Final = {"features_hvm": "aes mpx sse2", "model_hvm": "EPYC", "model_hvm_without": "vme"}
NEWER_CPU: Final = {"features_hvm": "aes fsrm sse2", "model_hvm": "EPYC-v4"}
SUSPENDED: Final = ev.VmSuspended(vm=VM, image="db")


def a_mixed_pool() -> list[ev.Event]:
    """A pool whose first host has the newer release."""
    events = a_pool(2)
    for number, versions, cpu in ((1, NEWER, NEWER_CPU), (2, OLDER, OLDER_CPU)):
        told = host_described(number)
        cpu_info = told.cpu_info | cpu
        events.append(
            replace(told, hypervisor="qemu", software_version=versions, cpu_info=cpu_info)
        )
    return events


@pytest.mark.parametrize(("host", "version"), [(HOST, "7.2"), (HOST_2, "")])
def test_a_new_guest_gets_hardware_that_all_hosts_have(host: str, version: str) -> None:
    example = given(*a_mixed_pool(), vm_created()).when_called(
        "VM.start_on", VM, host, False, False
    )
    ((_, command),) = plan_all_commands(example.then_apply().pool)
    assert isinstance(command.action, StartDomain)
    config = command.action.config
    assert config.machine_version == version
    assert config.cpu == GuestCpu(model="EPYC", has=("aes", "sse2"), lacks=("mpx", "vme"))


def test_where_all_hosts_are_alike_a_guest_gets_what_its_host_has() -> None:
    events = a_pool(2)
    for number in (1, 2):
        told = host_described(number)
        events.append(replace(told, hypervisor="qemu", cpu_info=told.cpu_info | NEWER_CPU))
    example = given(*events, vm_created()).when_called("VM.start_on", VM, HOST, False, False)
    ((_, command),) = plan_all_commands(example.then_apply().pool)
    assert isinstance(command.action, StartDomain)
    assert command.action.config.cpu is None


def test_a_guest_with_a_newer_machine_stays_on_hosts_that_have_it_also_when_it_is_suspended() -> (
    None
):
    flags = {"vendor": "GenuineIntel", "machine": "pc-q35-10.0"}
    begun = ev.VmStarted(vm=VM, host=HOST, incarnation=1, domid=7, cpu_flags=flags)
    refused = ("VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2)
    why = "the VM was booted with QEMU 10.0, which is newer than the host's QEMU; shut the VM down to run it on this host"
    example = given(*a_mixed_pool(), *running(), begun)
    example.when(request_for("VM.pool_migrate", vm=VM, host=HOST_2)).then_refused(*refused, why)
    example.and_given(SUSPENDED)
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_refused(*refused, why)
    example.when_called("VM.resume_on", VM, HOST, False, False).then_apply()


def test_a_guest_does_not_migrate_to_a_host_that_lacks_its_cpu_features() -> None:
    flags = {"vendor": "GenuineIntel", "features": "aes fsrm sse2", "machine": "pc"}
    begun = ev.VmStarted(vm=VM, host=HOST, incarnation=1, domid=7, cpu_flags=flags)
    given(*a_mixed_pool(), *running(), begun).when(
        request_for("VM.pool_migrate", vm=VM, host=HOST_2)
    ).then_refused("VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2, "the CPU lacks fsrm")


def test_a_guest_with_an_older_machine_goes_to_newer_hosts() -> None:
    flags = {"vendor": "GenuineIntel", "machine": "pc-i440fx-7.2"}
    begun = ev.VmStarted(vm=VM, host=HOST_2, incarnation=1, domid=7, cpu_flags=flags)
    example = given(*a_mixed_pool(), *running(), begun)
    example.when(request_for("VM.pool_migrate", vm=VM, host=HOST)).then_apply()


def test_the_source_of_a_migration_learns_the_qemu_version_of_the_destination() -> None:
    assert migrate_action_to(given(*a_mixed_pool()).pool.hosts[HOST]).qemu_version == (10, 0)
