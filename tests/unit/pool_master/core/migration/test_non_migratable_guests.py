"""Migration is not offered from or to a hypervisor that cannot migrate."""

import pytest
from msgspec.structs import replace

from pool_master.core.api.classes import VM_FIELDS
from shared.xenapi.errors import OperationNotAllowed
from tests.support.facts import HOST_2, VM, a_pool, host_described, host_joined, running
from tests.support.spec import Example, given


def advertised_of(example: Example) -> list[str]:
    fields = {field.name: field for field in VM_FIELDS}
    derive = fields["allowed_operations"].derive
    assert derive is not None
    return [str(each) for each in derive(example.pool, example.vm())]


def test_a_vm_whose_hypervisor_cannot_migrate_is_not_offered_it() -> None:
    example = given(*a_pool(3), *running())
    assert "pool_migrate" in advertised_of(example)
    example.and_given(replace(host_described(1), migrate_uri=""))
    assert example.pool.stamps[VM].changed == example.pool.sequence
    assert "pool_migrate" not in advertised_of(example)
    refusal = (
        "OPERATION_NOT_ALLOWED",
        "the hypervisor of the VM's host does not support migration",
    )
    with pytest.raises(OperationNotAllowed) as refused:
        example.answer("VM.assert_operation_valid", VM, "pool_migrate")
    assert tuple(refused.value.description) == refusal
    example.when_called("VM.pool_migrate", VM, HOST_2, {"force": "true"}).then_refused(*refusal)


def test_a_vm_goes_to_no_hypervisor_that_cannot_migrate() -> None:
    example = given(*a_pool(2), *running(), replace(host_described(2), migrate_uri=""))
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2, "its hypervisor does not support migration"
    )


def test_a_host_without_reported_hypervisor_details_can_migrate() -> None:
    assert given(*a_pool(0), host_joined(1)).host().can_migrate
