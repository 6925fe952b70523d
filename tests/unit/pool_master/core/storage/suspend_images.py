"""Reports as a host does that it has saved the memory of a guest."""

from typing import Final

from shared.protocol import messages as says
from shared.protocol.storage import DiskObservation
from shared.xenapi.refs import derive
from tests.support.facts import VM_UUID
from tests.support.spec import Example, Outcome
from tests.support.storage import storage_observation

FILE: Final = f"{derive('c1', 'suspend_VDI')}.raw"


def saved(example: Example, number: int = 1) -> Outcome:
    """The host says that it has saved the guest."""
    disk = DiskObservation(location=FILE, virtual_size=99, physical_utilisation=9, format="raw")
    operation = example.operation(number)
    body = says.CommandSucceeded(
        command_id=f"{operation.task}/0",
        task=operation.task,
        vm_uuid=VM_UUID,
        incarnation=1,
        storage=storage_observation(disk),
    )
    return example.when_host_reports(body)
