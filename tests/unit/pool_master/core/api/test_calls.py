"""API methods are derived from their functions' signatures, and none is omitted."""

from typing import Any

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.log import events as ev
from pool_master.core.rules.calls import DECLARED, build_method
from pool_master.core.schema.datamodel import STRING, command, query, ref_to
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import Role
from shared.xenapi.errors import HandleInvalid
from shared.xenapi.refs import VmRef
from tests.support.facts import HOST, VM, a_pool, vm_created
from tests.support.spec import given


def rename(vm: Vm, host: Host, name: str = "") -> list[ev.Event]:
    """Rename the VM.

    For nobody.
    """
    # This is for readers of the code.
    return [ev.FieldSet(object_class="VM", ref=vm.ref, field=name, value=host.uuid)]


def itself(vm: VmRef) -> VmRef:
    return vm


MESSAGE = build_method(command, rename, role=Role.VM_ADMIN, result=itself)


def asked(**parameters: Any) -> Any:
    assert MESSAGE.request is not None
    return MESSAGE.request(**parameters)


def test_every_declared_method_belongs_to_a_class() -> None:
    listed = [message for _, message in method_table().values()]
    names = {(message.request, message.name) for message in listed}
    forgotten = [x.name for _, x in DECLARED.values() if (x.request, x.name) not in names]
    assert forgotten == []


def test_a_method_has_the_name_parameters_and_docstring_of_its_function() -> None:
    assert (MESSAGE.name, MESSAGE.doc) == ("rename", "Rename the VM. For nobody.")
    assert MESSAGE.request.__doc__ == rename.__doc__
    assert [(x.name, x.type) for x in MESSAGE.parameters] == [
        ("vm", ref_to("VM")),
        ("host", ref_to("host")),
        ("name", STRING),
    ]
    assert MESSAGE.returns == ref_to("VM")


def test_records_are_looked_up_and_the_first_that_is_missing_is_named() -> None:
    assert MESSAGE.decide is not None
    example = given(*a_pool(), vm_created())
    (renamed,) = MESSAGE.decide(example.pool, asked(vm=VM, host=HOST, name="x"), None)
    assert renamed.value == example.host(HOST).uuid
    for parameters, missing in (
        ({"vm": "OpaqueRef:x", "host": "OpaqueRef:y"}, ["HANDLE_INVALID", "VM", "OpaqueRef:x"]),
        ({"vm": VM, "host": "OpaqueRef:y"}, ["HANDLE_INVALID", "host", "OpaqueRef:y"]),
    ):
        with pytest.raises(HandleInvalid) as refusal:
            MESSAGE.decide(example.pool, asked(**parameters), None)
        assert refusal.value.description == missing


def test_a_query_gives_what_its_function_returns() -> None:
    def names(pool: Pool) -> tuple[str, ...]:
        """All names."""
        return tuple(vm.config.name_label for vm in pool.vms.values())

    message = build_method(query, names)
    assert message.evaluate is not None
    assert str(message.returns) == "string set"
    assert message.evaluate(Pool(), None) == ()
