"""The command that an error message suggests resolves that error."""

import re
from dataclasses import dataclass
from typing import Any

import pytest
import typer

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.generation_events import SrRollbackDetected
from pool_master.core.log.restore_events import SrCompared, VdisVerified
from pool_master.core.reconciler.host_death import decide_declare_dead
from pool_master.core.rules.hardware.cloud_init import CloudInit, validate_cloud_init
from pool_master.core.state.sr_generation import SrRollback
from shared.xenapi.advice import ADVICE
from shared.xenapi.enums import VbdMode, VbdType
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import NULL, SrRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    domain_observation,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.named_commands import commands_in, unknown_word
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    VDI,
    an_sr,
    pbd_ref,
    vbd_created,
    vbd_record,
    vdi_created,
)
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED
from tests.unit.pool_master.core.migration.local_storage import THERE, apart
from tests.unit.pool_master.core.networks.interfaces import NEW_VIF, network_on
from tests.unit.pool_master.core.protection.snapshot_schedules.runs import VMSS, scheduled
from vmpool.cli import app as cli
from vmpool.client.errors import ApiError
from vmpool.client.output.advice import explain

LIBRARY = SrRef(derive_ref("library", "SR"))
CD: dict[str, Any] = {"userdevice": "3", "type": VbdType.CD, "mode": VbdMode.RO}
INSTALLED = (
    *a_pool(2),
    *an_sr(1, 2),
    *an_sr(1, sr=LIBRARY, type="iso"),
    vdi_created(),
    vdi_created(OTHER_VDI, sr=LIBRARY),
    vm_created(),
    vbd_created(),
    vbd_created(OTHER_VBD, vdi=OTHER_VDI, **CD),
)
GONE = sev.VdiMeasured(vdi=OTHER_VDI, virtual_size=0, physical_utilisation=0, missing=True)
Call = tuple[Any, ...]


@dataclass(frozen=True, kw_only=True)
class Case:
    """`cure` is what `named` calls, and `then` what follows. After it the refused call goes, unless it `is_instead`."""

    facts: tuple[ev.Event, ...]
    refused: Call
    code: str
    named: str
    cure: Call
    then: tuple[ev.Event, ...] = ()
    is_instead: bool = False


TOLERATES_ONE = ev.FieldSet(
    object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=1
)
ONE_PROTECTED = (*a_pool(2), *running(**PROTECTED), ENABLED, TOLERATES_ONE)
START = ("VM.start", VM, False, False)
CASES = (
    Case(
        facts=(*a_pool(1), vm_created(blocked_operations={"destroy": "precious"})),
        refused=("VM.destroy", VM),
        code="OPERATION_BLOCKED",
        named="--no-deletion-protection",
        cure=("VM.remove_from_blocked_operations", VM, "destroy"),
    ),
    Case(
        facts=(*a_pool(2), vm_created(), ev.HostDisabled(host=HOST)),
        refused=("VM.start_on", VM, HOST, False, False),
        code="HOST_DISABLED",
        named="vmpool host enable",
        cure=("host.enable", HOST),
    ),
    Case(
        facts=(*INSTALLED, GONE),
        refused=START,
        code="VDI_MISSING",
        named="vmpool vm eject-cd",
        cure=("VBD.eject", OTHER_VBD),
    ),
    Case(
        facts=INSTALLED,
        refused=("VM.start_on", VM, HOST_2, False, False),
        code="VM_REQUIRES_SR",
        named="vmpool vm eject-cd",
        cure=("VBD.eject", OTHER_VBD),
    ),
    Case(
        facts=(*a_pool(2), *running()),
        refused=("host.reboot", HOST),
        code="HOST_NOT_DISABLED",
        named="vmpool host reboot",
        cure=("host.reboot", HOST, "default"),
        is_instead=True,
    ),
    Case(
        facts=(*a_pool(2), *running(), ev.HostDisabled(host=HOST)),
        refused=("host.reboot", HOST),
        code="HOST_IN_USE",
        named="vmpool host reboot",
        cure=("host.reboot", HOST, "default"),
        is_instead=True,
    ),
    Case(
        facts=(*a_pool(2), ENABLED),
        refused=("pool.enable_ha", [], {}),
        code="HA_IS_ENABLED",
        named="vmpool ha disable",
        cure=("pool.disable_ha",),
    ),
    Case(
        facts=(*a_pool(2),),
        refused=("pool.disable_ha",),
        code="HA_NOT_ENABLED",
        named="vmpool ha enable",
        cure=("pool.enable_ha", [], {}),
    ),
    Case(
        facts=(*a_pool(2), *running()),
        refused=("VM.power_state_reset", VM),
        code="HOST_IS_LIVE",
        named="vmpool vm stop --force",
        cure=("VM.hard_shutdown", VM),
        is_instead=True,
    ),
    Case(
        facts=ONE_PROTECTED,
        refused=("host.evacuate", HOST),
        code="HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN",
        named="add --allow-overcommit to `vmpool host evacuate`",
        cure=("host.evacuate", HOST, NULL, 0, True),
        is_instead=True,
    ),
    Case(
        facts=(*ONE_PROTECTED, *an_sr(1), vdi_created()),
        refused=("VBD.create", vbd_record()),
        code="HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED",
        named="vmpool vm protect VM --priority off",
        cure=("VM.set_ha_restart_priority", VM, ""),
    ),
    Case(
        facts=(*ONE_PROTECTED, *network_on(1)),
        refused=("VIF.create", NEW_VIF),
        code="HA_CONSTRAINT_VIOLATION_NETWORK_NOT_SHARED",
        named="vmpool vm protect VM --priority off",
        cure=("VM.set_ha_restart_priority", VM, ""),
    ),
    Case(
        facts=tuple(each.event for each in apart().log),
        refused=("VM.pool_migrate", VM, HOST_2, {}),
        code="VM_REQUIRES_SR",
        named="vmpool vm migrate",
        cure=("VM.pool_migrate", VM, HOST_2, {"move_disks": "true"}),
        is_instead=True,
    ),
    Case(
        facts=tuple(each.event for each in apart().log),
        refused=("VM.pool_migrate", VM, HOST_2, {"sr": SR}),
        code="VM_REQUIRES_SR",
        named="vmpool vm migrate",
        cure=("VM.pool_migrate", VM, HOST_2, {"move_disks": "true"}),
        is_instead=True,
    ),
    Case(
        facts=tuple(
            each.event
            for each in apart(
                ev.VmHalted(vm=VM, reason="test"),
                vm_created(OTHER_VM, uuid=OTHER_VM_UUID),
                vbd_created(OTHER_VBD, vm=OTHER_VM),
            ).log
        ),
        refused=("VM.pool_migrate", VM, HOST_2, {"move_disks": "true"}),
        code="VDI_IN_USE",
        named="vmpool vm detach-disk",
        cure=("VBD.destroy", OTHER_VBD),
    ),
    Case(
        facts=(*a_pool(2), *running(platform={"nomigrate": "true"})),
        refused=("VM.pool_migrate", VM, HOST_2, {"move_disks": "true"}),
        code="VM_IS_IMMOBILE",
        named="vmpool vm migrate --force",
        cure=("VM.pool_migrate", VM, HOST_2, {"move_disks": "true", "force": "true"}),
        is_instead=True,
    ),
    Case(
        facts=(*a_pool(1), *an_sr(1), vdi_created(), sev.PbdDetached(pbd=pbd_ref(1))),
        refused=("SR.scan", SR),
        code="SR_HAS_NO_PBDS",
        named="vmpool pbd-plug",
        cure=("PBD.plug", pbd_ref(1)),
        then=(sev.PbdAttached(pbd=pbd_ref(1)), ev.TaskSucceeded(task=task(2))),
    ),
    Case(
        facts=(
            *a_pool(1),
            *an_sr(1),
            vdi_created(),
            SrRollbackDetected(sr=SR, rollback=SrRollback(host=HOST)),
        ),
        refused=("VDI.destroy", VDI),
        code="SR_ROLLED_BACK",
        named="vmpool sr accept-rollback",
        cure=("SR.accept_rollback", SR),
        then=(SrCompared(sr=SR), VdisVerified(vdis=(VDI,))),
    ),
    Case(
        facts=(*a_pool(1), *an_sr(1)),
        refused=("SR.forget", SR),
        code="SR_HAS_PBD",
        named="vmpool pbd-unplug",
        cure=("PBD.unplug", pbd_ref(1)),
        then=(sev.PbdDetached(pbd=pbd_ref(1)), ev.TaskSucceeded(task=task(2))),
    ),
    Case(
        facts=(
            *a_pool(1),
            vm_created(VCPUs_max=3, VCPUs_at_startup=3, platform={"cores-per-socket": "2"}),
        ),
        refused=START,
        code="VCPU_MAX_NOT_CORES_PER_SOCKET_MULTIPLE",
        named="vmpool vm-param-remove uuid=NAME param-name=platform param-key=cores-per-socket",
        cure=("VM.remove_from_platform", VM, "cores-per-socket"),
    ),
    Case(
        facts=tuple(each.event for each in apart().log),
        refused=("VM.migrate_send", VM, {"host": HOST_2}, True, {}, {}, {}),
        code="VDI_NOT_IN_MAP",
        named="vmpool vm migrate --sr",
        cure=("VM.pool_migrate", VM, HOST_2, {"sr": THERE}),
        is_instead=True,
    ),
    Case(
        facts=tuple(each.event for each in scheduled().log),
        refused=("VMSS.destroy", VMSS),
        code="VMSS_HAS_VM",
        named="vmpool schedule remove-vm",
        cure=("VM.set_snapshot_schedule", VM, NULL),
    ),
    Case(
        facts=tuple(each.event for each in scheduled().log),
        refused=("VM.set_is_a_template", VM, True),
        code="VM_ASSIGNED_TO_SNAPSHOT_SCHEDULE",
        named="vmpool schedule remove-vm",
        cure=("VM.set_snapshot_schedule", VM, NULL),
    ),
    Case(
        facts=(*a_pool(1), vm_created()),
        refused=("VM.set_memory_dynamic_range", VM, 4 << 30, 4 << 30),
        code="MEMORY_CONSTRAINT_VIOLATION_ORDER",
        named="vmpool vm set NAME --memory SIZE",
        cure=("VM.resize", VM, 4 << 30, 0),
    ),
    Case(
        facts=(*a_pool(1), vm_created(platform={"nested-virt": "true"})),
        refused=("VM.set_memory_dynamic_range", VM, 256 << 20, 256 << 20),
        code="MEMORY_CONSTRAINT_VIOLATION_MAXPIN",
        named="vmpool vm set NAME --memory SIZE",
        cure=("VM.resize", VM, 256 << 20, 0),
    ),
    Case(
        facts=(
            *a_pool(2, capabilities=("hvm", "storage-migration")),
            *(*an_sr(1), *an_sr(2, sr=THERE), vdi_created()),
            *(vm_created(), vbd_created(), vm_started()),
        ),
        refused=("host.assert_can_evacuate", HOST),
        code="CANNOT_EVACUATE_HOST",
        named="vmpool pool set evacuation-moves-disks=on",
        cure=("pool.add_to_other_config", POOL, "evacuation-moves-disks", "on"),
    ),
)
# Each has a test of its own below.
OTHERS = ("HOST_OFFLINE", "OTHER_OPERATION_IN_PROGRESS", "VM_SHUTDOWN_TIMEOUT")
# tests/e2e/operation_matrix follows the advice of these errors.
IN_MATRIX = ("VM_HAS_VUSBS", "VM_IS_TEMPLATE", "VM_REQUIRES_VUSB")
LOOKING = re.compile(r"(\S+[ -])?(list|show|status|doctor|plan|restore-report)\b")


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.code}: {case.named}")
def test_the_command_that_a_refusal_suggests_resolves_it(case: Case) -> None:
    example: Example = given(*case.facts)
    refusal = example.when_called(*case.refused).refusal
    assert refusal is not None
    assert refusal.code == case.code
    assert case.named in explain(ApiError([*map(str, refusal.description)]))
    example.when_called(*case.cure).then_apply().and_given(*case.then)
    if not case.is_instead:
        example.when_called(*case.refused).then_apply()


def test_a_vm_of_a_host_that_somebody_declares_dead_starts_elsewhere() -> None:
    example = given(*a_pool(2), *running(), ev.HostDeclaredDead(host=HOST, evidence="no lease"))
    refusal = example.when_called("VM.hard_shutdown", VM).refusal
    assert refusal is not None
    assert "vmpool host declare-dead" in explain(ApiError([*map(str, refusal.description)]))
    context = example.next_context("host.declare_dead")
    example.record(decide_declare_dead(example.pool, HOST, "burnt", context))
    example.when_called(*START).then_apply()


def test_a_vm_whose_guest_does_not_shut_down_is_powered_off() -> None:
    example = given(*a_pool(1), *running()).when_called("VM.clean_shutdown", VM).then_apply()
    example.when_failed(1, "VM_SHUTDOWN_TIMEOUT", observation=domain_observation()).then_apply()
    assert "vmpool vm stop --force" in explain(ApiError(["VM_SHUTDOWN_TIMEOUT", VM, "1200"]))
    example.when_called("VM.hard_shutdown", VM).then_apply()


def test_a_vm_is_free_once_the_task_that_keeps_it_busy_is_cancelled() -> None:
    example = given(*a_pool(2), *running()).when_called("VM.clean_shutdown", VM).then_apply()
    refusal = example.when_called("VM.pause", VM).refusal
    assert refusal is not None
    assert "vmpool task cancel" in explain(ApiError([*map(str, refusal.description)]))
    example.when_called("task.cancel", task(1)).then_apply()
    example.when_failed(1, "TASK_CANCELLED", observation=domain_observation()).then_apply()
    example.when_called("VM.pause", VM).then_apply()


def test_all_advice_that_changes_the_pool_has_a_test() -> None:
    texts = {code: explain(ApiError([code, "VM", "1", "2", "3"])) for code in ADVICE}
    acting = {
        code for code, text in texts.items() if not all(map(LOOKING.match, commands_in(text)))
    }
    assert acting == {*(case.code for case in CASES), *OTHERS, *IN_MATRIX}


@pytest.mark.parametrize("name", ["VM", "VBD", "VM_group", "host"])
def test_every_command_in_advice_exists_after_names_are_substituted(name: str) -> None:
    vmpool = typer.main.get_command(cli.app_for([]))
    for code in ADVICE:
        text = explain(ApiError([code, name, "x", "y", "z"]))
        for arguments in commands_in(text):
            assert unknown_word(vmpool, arguments) == "", text
            assert " or " not in arguments, text


def test_a_failed_login_blames_the_password_only_if_it_was_wrong() -> None:
    def explained(*parameters: str) -> str:
        return explain(ApiError(["SESSION_AUTHENTICATION_FAILED", "anna", *parameters]))

    assert explained("wrong user or password").endswith("Check --user and --password-file.")
    reason = "the recovery code is wrong or was already used: try another one"
    assert explained(reason, "other").endswith(f"anna cannot log in: {reason}.")
    assert explained("has no role in this pool", "other").endswith("has no role in this pool.")


def test_only_an_old_leader_that_refuses_several_addresses_is_blamed_on_the_update() -> None:
    reason = "'192.0.2.7/24 2001:db8::7/64' (expected a host address such as 192.0.2.10/24)"
    assert "Finish the update" in explain(ApiError(["INVALID_VALUE", "cloud_init.address", reason]))

    with pytest.raises(InvalidValue) as refused:
        validate_cloud_init(CloudInit(address="192.0.2.7/24 2001:db8::7/640"))
    assert "cannot be '2001:db8::7/640'" in explain(ApiError(refused.value.description))
