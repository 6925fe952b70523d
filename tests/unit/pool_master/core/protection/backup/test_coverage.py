"""No VM drops out of its backups unnoticed, and no schedule runs unnoticed without VMs."""

from typing import Final

import pytest

from pool_master.core.alerts.resolution import decide_resolved_alerts
from pool_master.core.protection.backup.overdue import decide_overdue_backups
from pool_master.core.rules.standing_alerts import OWN_ALERTS_MAX
from pool_master.core.state.alert import Alert
from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported
from shared.xenapi.refs import VmRef, derive, derive_ref
from tests.support.controllers import run_until_stable
from tests.support.facts import POOL, VM, VM_UUID, vm_created
from tests.support.spec import Example
from tests.unit.pool_master.core.protection.backup.schedules import AT_ONE, TARGET, scheduled

PROD: Final = {**AT_ONE, "tags": "prod"}
SET_SCHEDULE: Final = "pool.set_backup_schedule"


def call(example: Example, method: str, *arguments: object) -> Example:
    run_until_stable(example, decide_overdue_backups)
    return example.when_called(method, *arguments).then_apply()


def alerts(example: Example, name: str = "VM_BACKUP_UNSCHEDULED") -> list[Alert]:
    run_until_stable(example, decide_overdue_backups, decide_resolved_alerts)
    return [x for x in example.pool.alerts.values() if x.name == name and x.is_active]


@pytest.mark.parametrize(
    ("selected", "tag", "is_covered"),
    [
        ("prod", "prod/web", True),
        ("prod", "prod/web/eu", True),
        ("prod/web", "/prod//web/", True),
        ("prod/", "prod", True),
        ("test, prod", "prod", True),
        ("prod", "production", False),
        ("prod", "eu/prod", False),
        ("prod/web", "prod", False),
        ("test,", "prod", False),
        ("/", "/prod", False),
    ],
)
def test_a_schedule_covers_nested_tags_and_runs_only_if_it_covers_a_vm(
    selected: str, tag: str, *, is_covered: bool
) -> None:
    example = scheduled({**TARGET, "tags": selected}, tags=(tag,))
    assert example.answer("VM_backup.get_scheduled_VMs") == ((VM,) if is_covered else ())
    refusal = example.when_called("VM_backup.run", []).refusal
    assert isinstance(refusal, OperationNotAllowed) is not is_covered
    assert example.when_called("VM_backup.run", [VM]).refusal is None


@pytest.mark.parametrize("selection", [{}, {"tags": "prod"}, {"VMs": VM_UUID}])
@pytest.mark.parametrize("excluded", ["another", f"another,{VM_UUID}"])
def test_an_exclusion_overrides_each_selection_as_its_preview_shows(
    selection: dict[str, str], excluded: str
) -> None:
    example, edit = scheduled(TARGET, tags=("prod",)), {**selection, "excluded_VMs": excluded}
    expected = () if VM_UUID in excluded else (VM,)
    assert example.answer("VM_backup.get_scheduled_VMs", "unsaved", edit) == expected

    call(example, SET_SCHEDULE, POOL, edit)

    assert example.answer("VM_backup.get_scheduled_VMs") == expected
    assert (example.when_called("VM_backup.run", []).refusal is None) == bool(expected)


def test_a_vm_stays_in_its_schedule_after_a_revert() -> None:
    example = call(scheduled(PROD), "VM.snapshot", VM, "before", [])
    (snapshot,) = example.pool.linked_refs("VM.snapshots", VM)
    call(call(example, "VM.add_tags", VM, "prod"), "VM.revert", snapshot)
    assert example.answer("VM_backup.get_scheduled_VMs") == (VM,)


@pytest.mark.parametrize(
    "change",
    [
        ("VM.remove_tags", VM, "prod/web"),
        ("VM.set_tags", VM, ["test"]),
        (SET_SCHEDULE, POOL, {"tags": "test"}),
        (SET_SCHEDULE, POOL, {"excluded_VMs": VM_UUID}),
        (SET_SCHEDULE, POOL, {}),
    ],
)
def test_the_loss_of_the_last_schedule_is_reported_until_another_covers_the_vm(
    change: tuple[str, object, object],
) -> None:
    example = scheduled(PROD, name_label="shop", tags=("prod/web",))
    call(example, SET_SCHEDULE, POOL, TARGET, "manual")
    (alert,) = alerts(call(example, *change))
    assert alert.obj_uuid == VM_UUID
    assert alert.body.startswith("shop is no longer backed up automatically")
    assert not alerts(call(example, SET_SCHEDULE, POOL, AT_ONE, "manual"))


@pytest.mark.parametrize(
    "change",
    [
        ("VM.set_tags", VM, ["prod/db"]),
        ("VM.set_is_a_template", VM, True),
        (SET_SCHEDULE, POOL, {"tags": ""}),
        (SET_SCHEDULE, POOL, {"time": ""}),
        (SET_SCHEDULE, POOL, {}),
    ],
)
def test_a_harmless_or_explicit_change_raises_no_alert(change: tuple[str, object, object]) -> None:
    assert not alerts(call(scheduled(PROD, tags=("prod/web",)), *change))


def test_a_vm_with_another_automatic_schedule_raises_no_alert() -> None:
    example = call(scheduled(PROD, tags=("prod",)), SET_SCHEDULE, POOL, AT_ONE, "all")
    call(example, "VM.set_tags", VM, [])
    assert not alerts(example)


def test_a_backed_up_vm_that_becomes_a_template_is_reported() -> None:
    example, backups = scheduled(AT_ONE), {"2026-12-24T02-00-00Z": "untested"}
    call(example, "VM_backup.introduce", VM_UUID, "web", backups, "")
    (alert,) = alerts(call(example, "VM.set_is_a_template", VM, True))
    assert "template" in alert.body


def test_a_bulk_change_raises_a_limited_number_of_alerts() -> None:
    refs = [VmRef(derive_ref(str(number), "VM")) for number in range(OWN_ALERTS_MAX + 5)]
    example = scheduled({**PROD, "tags": "prod,test"}, tags=("test",))
    example.and_given(*(vm_created(ref, derive(ref, "uuid"), tags=("prod",)) for ref in refs))
    call(call(example, SET_SCHEDULE, POOL, {"tags": "test"}), "VM.set_tags", VM, [])
    assert len(alerts(example)) == OWN_ALERTS_MAX
    shared = alerts(example, "VM_BACKUP_MANY_UNSCHEDULED")
    assert sum(x.body.count(",") + 1 for x in shared) == 6
    call(example, "message.destroy_many", [x.ref for x in (*alerts(example), *shared)])
    assert not alerts(example) + alerts(example, "VM_BACKUP_MANY_UNSCHEDULED")


def test_a_preview_refuses_a_list_of_tags_that_would_block_the_leader() -> None:
    with pytest.raises(ValueNotSupported):
        scheduled(TARGET).answer("VM_backup.get_scheduled_VMs", "", {"tags": "a," * 100_000})
