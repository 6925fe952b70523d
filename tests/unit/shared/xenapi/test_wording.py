"""No error, alert or audit log entry shows a reference, a size in plain bytes, or "VBD"."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.audit.entries import full_entry
from shared.alerts.catalog import ALERT_TYPES
from shared.xenapi import errors
from shared.xenapi.advice import describe_error
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import derive
from shared.xenapi.wording import format_sizes, readable
from tests.golden.samples import _EVENTS
from tests.support.facts import HOST, OTHER_VM, VM, VM_UUID, a_pool, vm_created
from tests.support.spec import given
from tests.support.wording import JARGON, SIZE, sample_errors
from vmpool.cli.app import error_text
from vmpool.client.errors import ApiError, OperationError
from vmpool.client.output.advice import explain

ERRORS = sample_errors(VM)


def test_there_is_a_sample_of_each_error() -> None:
    assert {x.code for x in errors.XenApiError.__subclasses__()} <= {x[0] for x in ERRORS}


@pytest.mark.parametrize("names", [{}, {VM: "web"}])
def test_the_cli_rewords_each_error_and_keeps_its_parameters(names: dict[str, str]) -> None:
    for description in ERRORS:
        error = ApiError([*description])
        error.names = names
        assert not JARGON.search(text := explain(error)), text
        assert error.description == description


def test_each_alert_is_reworded_whichever_error_it_quotes() -> None:
    example = given(*a_pool(1), vm_created(name_label="web"))
    texts = [" ".join(description) for description in ERRORS]
    cases = [(x, f"SR_FULL {SIZE} {HOST}") for x in ALERT_TYPES.values()]
    for kind, text in (*cases, *((ALERT_TYPES["VM_CRASHED"], text) for text in texts)):
        raised = new_alert_event(text, kind, text, cls=MessageClass.VM, obj_uuid=VM_UUID)
        example.record([raised])
        assert not JARGON.search(body := example.pool.alerts[raised.message].body), body


def test_an_alert_names_its_own_vm_but_gives_only_the_uuid_of_another() -> None:
    other = derive(OTHER_VM, "VM")
    example = given(*a_pool(1), vm_created(name_label="web"), vm_created(OTHER_VM, other))
    example.record([ev.VmRestartAbandoned(vm=VM, error_info=("BUSY", VM, OTHER_VM, HOST))])
    body = [*example.pool.alerts.values()][-1].body
    assert body == f"web could not be restarted: BUSY web VM {other} host-1."


def test_each_audit_sentence_is_reworded() -> None:
    recorded = given(*a_pool(1)).log[-1]
    failures = [ev.VmRestartAbandoned(vm=VM, error_info=tuple(x)) for x in ERRORS]
    for event in (*_EVENTS, *failures):
        message = full_entry(with_changes(recorded, event=event), None)["message"]
        assert not JARGON.search(message), message


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("SR_FULL 1073741825 1073741824", "SR_FULL 1.000000001 GiB 1 GiB"),
        ("SR_FULL 10737418240 1048576", "SR_FULL 10 GiB 1 MiB"),
        ("frames of 9000 bytes", "frames of 9000 bytes"),
        ("event 123456789", "event 123456789"),
    ],
)
def test_sizes_get_units_that_keep_them_apart(text: str, expected: str) -> None:
    assert readable(text) == expected


@pytest.mark.parametrize("size", ["0", "900", "401408", "1610612736"])
def test_a_client_does_not_change_a_text_that_the_pool_has_reworded(size: str) -> None:
    for description in ERRORS:
        text = readable(" ".join(description).replace(str(SIZE), size))
        assert readable(text) == text


@pytest.mark.parametrize("name", ["VBD-1", "VBD", "size 10000000", "65536 bytes", "OpaqueRef:x"])
def test_the_name_of_the_subject_is_not_reworded(name: str) -> None:
    error = ApiError(["VM_IS_PROTECTED", VM])
    error.names = {VM: name}
    assert name in explain(error)

    example = given(*a_pool(1), vm_created(name_label=name))
    example.record([ev.VmRestartAbandoned(vm=VM, error_info=("SR_FULL", "1048576", HOST))])
    body = [*example.pool.alerts.values()][-1].body
    assert body == f"{name} could not be restarted: SR_FULL 1 MiB host-1."


@pytest.mark.parametrize("text", ["VBD-1", "test-VBD", "/srv/VBD/a", "nas:/VBD", "VBD/a"])
def test_a_path_or_a_compound_name_is_not_reworded(text: str) -> None:
    assert readable(text) == text


@pytest.mark.parametrize(
    ("field", "shown"),
    [
        ("record.name_label", "the name"),
        ("other_config:migration-rate-mib", "migration-rate-mib"),
        ("record.other_config:needs", "needs"),
        ("record.VCPUs_max", "the maximum number of CPUs"),
        ("disks[0].virtual_size", "the disk size"),
        ("security_groups", "the list of security groups"),
        ("cloud_init.address", "cloud_init.address"),
    ],
)
def test_an_error_names_a_field_without_its_container(field, shown):
    assert explain(ApiError(["INVALID_VALUE", field, "x"])).endswith(f": {shown} cannot be x.")


@pytest.mark.parametrize(
    ("field", "value", "shown"),
    [
        ("MTU", "10 (the range is 68 to 65535 bytes)", "68 to 65535 bytes"),
        ("virtual_size", f"0 (the range is 1 to {2**46} bytes)", "1 B to 64 TiB"),
        ("memory_dynamic_max", str(2**30), "cannot be 1 GiB"),
    ],
)
def test_a_range_in_bytes_keeps_its_bounds(field, value, shown):
    assert shown in explain(ApiError(["INVALID_VALUE", field, value]))


@pytest.mark.parametrize(
    ("amounts", "expected"),
    [
        ((16 << 30, 1536 << 20), ["16 GiB", "1.5 GiB"]),
        (((1 << 20) + 512, 1 << 20), ["1.0005 MiB", "1 MiB"]),
        ((1025, 1024), ["1025 bytes", "1024 bytes"]),
    ],
)
def test_the_sizes_of_a_sentence_look_different(
    amounts: tuple[int, ...], expected: list[str]
) -> None:
    assert format_sizes(*amounts) == expected


def test_a_vm_in_an_internal_network_has_a_remedy():
    assert "move their NICs" in explain(ApiError(["VM_REQUIRES_NETWORK", "web", "private"]))


@pytest.mark.parametrize(
    "name", ["VBD", "VBDs", "VBD.old", "VBD_OLD", "65536 bytes", "size 10000000", "a  b"]
)
def test_a_name_in_a_sentence_or_a_suggested_command_is_not_reworded(name: str) -> None:
    text = f"{name} is in use: run `vmpool vm stop '{name}'`"
    assert text in explain(ApiError(["OPERATION_NOT_ALLOWED", text]))
    assert f"cannot be {name}." in explain(ApiError(["INVALID_VALUE", "name_label", name]))
    assert text in describe_error(["OPERATION_NOT_ALLOWED", text], str)
    assert error_text(OperationError(text)) == text

    example = given(*a_pool(1), vm_created(name_label="web"))
    kind = ALERT_TYPES["VM_CRASHED"]
    raised = new_alert_event("id", kind, text, cls=MessageClass.VM, obj_uuid=VM_UUID)
    example.record([raised])
    assert example.pool.alerts[raised.message].body == text
