"""The host whose load a VM's backup adds to."""

from shared.xenapi.refs import SrRef, VbdRef, VdiRef, VmRef, derive, derive_ref
from tests.support.example_client import client_of
from tests.support.facts import HOST, a_pool, vm_created
from tests.support.spec import given
from tests.support.storage import an_sr, vbd_created, vdi_created
from vmpool.backup.jobs.source_hosts import source_hosts


def test_a_halted_vm_counts_for_the_only_host_of_its_disks() -> None:
    example, vms = given(*a_pool(2)), [VmRef(derive_ref(x, "VM")) for x in ("local", "shared")]
    for hosts, vm in zip(([1], [1, 2]), vms, strict=True):
        sr, vdi = SrRef(derive_ref(vm, "SR")), VdiRef(derive_ref(vm, "VDI"))
        example.and_given(vm_created(vm, derive(vm, "uuid")), *an_sr(*hosts, sr=sr))
        vbd = vbd_created(VbdRef(derive_ref(vm, "VBD")), vm=vm, vdi=vdi)
        example.and_given(vdi_created(vdi, sr=sr), vbd)
    records = {str(vm): example.answer("VM.get_record", vm) for vm in vms}
    assert source_hosts(client_of(example), records) == {vms[0]: HOST, vms[1]: vms[1]}
