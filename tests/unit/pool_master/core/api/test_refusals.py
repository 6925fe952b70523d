"""Each API method on a VM or its disk succeeds, or fails with an error in docs/api."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import pytest
from msgspec import structs

from pool_master.core.api.classes import method_table
from pool_master.core.log import events as ev
from pool_master.core.schema.datamodel import Kind, WireType
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import derive_ref
from tests.support.facts import (
    HOST,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    operation_accepted,
    paused,
    running,
    vm_created,
)
from tests.support.spec import given
from tests.support.storage import an_sr, vbd_created, vdi_created

BLOCKED: Final = dict.fromkeys(VmOperation, "by a test")
VMS: Final[dict[str, list[ev.Event]]] = {
    "missing": [],
    "halted": [vm_created()],
    "running": running(),
    "paused": paused(),
    "a template": [vm_created(is_a_template=True)],
    "a snapshot": [
        vm_created(OTHER_VM, OTHER_VM_UUID),
        structs.replace(vm_created(is_a_template=True), snapshot_of=OTHER_VM),
    ],
    "blocked": [vm_created(blocked_operations=BLOCKED)],
    "being cloned": [vm_created(), operation_accepted(VmOperation.CLONE)],
    "being rebooted": [*running(), operation_accepted(VmOperation.CLEAN_REBOOT)],
    "on a lost host": [*running(), ev.HostDeclaredDead(host=HOST, evidence="no lease")],
}
PLAIN: Final[dict[Kind, Any]] = {
    Kind.STRING: "x",
    Kind.INT: "1",
    Kind.FLOAT: 1.0,
    Kind.BOOL: True,
    Kind.DATETIME: "20240420T12:00:00Z",
    Kind.SET: [],
    Kind.MAP: {},
    Kind.RECORD: {},
}


@pytest.mark.parametrize("vm", VMS)
def test_each_method_is_accepted_or_refused_as_documented(vm: str) -> None:
    disk = [vbd_created()] if VMS[vm] else []
    example = given(*a_pool(2), *an_sr(1, 2), vdi_created(), *VMS[vm], *disk)

    def value(wanted: WireType) -> Any:
        if wanted.kind is Kind.REF:
            held: Iterable[Any] = example.pool.tables.get(wanted.name, ())
            return VM if wanted.name == "VM" else next(iter(held), derive_ref("no", wanted.name))
        return next(iter(wanted.enum)).value if wanted.enum else PLAIN[wanted.kind]

    for method, (_, message) in method_table().items():
        values = [value(parameter.type) for parameter in message.parameters]
        with suppress(XenApiError):  # What is not documented is an AssertionError.
            if message.decide is not None:
                example.when_called(method, *values)
            elif message.evaluate is not None:
                example.answer(method, *values)
