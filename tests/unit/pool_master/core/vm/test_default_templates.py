"""A new pool's default templates, and references that resolve to existing objects."""

from pool_master.core.vm.templates import TEMPLATES, create_default_templates
from shared.xenapi.refs import NULL, VmRef, derive, derive_ref
from tests.support.facts import GIB, HOST, POOL, a_pool, vm_created
from tests.support.spec import Example, given
from tests.support.storage import SR, an_sr, host_succeeded

UUID = derive("pool", "pool")


def begun() -> Example:
    example = given(*a_pool(1))
    return example.and_given(*create_default_templates(UUID))


def other_media() -> VmRef:
    return VmRef(derive_ref(f"{UUID}/template/{TEMPLATES[0].name}", "VM"))


def test_a_new_pool_has_the_default_templates() -> None:
    example = begun()
    assert [vm.config.name_label for vm in example.guests.values()] == [
        each.name for each in TEMPLATES
    ]
    assert all(vm.is_default_template for vm in example.guests.values())


def test_a_default_template_is_cloned_and_provisioned_and_never_started_or_destroyed() -> None:
    template, example = other_media(), begun()
    example.when_called("VM.destroy", template).then_refused("VM_IS_TEMPLATE", template, "destroy")
    example.when_called("VM.start", template, False, False).then_refused(
        "VM_IS_TEMPLATE", template, "start"
    )
    example.skip_commands(0).when_called("VM.clone", template, "mine").then_apply()
    mine = VmRef(derive_ref("c1", "VM"))
    made = example.pool.vms[mine]
    assert (made.is_default_template, made.config.is_a_template) == (False, True)
    assert "default_template" not in made.config.other_config
    assert made.config.other_config["base_template_name"] == TEMPLATES[0].name
    example.skip_commands(5).when_called("VM.provision", mine).then_refused(
        "DEFAULT_SR_NOT_FOUND", NULL
    )
    example.and_given(*an_sr(1)).when_called("pool.set_default_SR", POOL, SR).then_apply()
    example.skip_commands(10).when_called("VM.provision", mine).then_apply()
    host_succeeded(example, 11).then_apply()
    (disk,) = example.pool.vdis.values()
    assert (disk.config.SR, disk.config.virtual_size) == (SR, 10 * GIB)
    example.when_called("VM.start_on", mine, HOST, False, False).then_apply()


def test_a_vm_for_windows_gets_its_tpm_with_its_disk_and_says_if_no_host_has_any() -> None:
    for capabilities in ((), ("vtpm",)):
        example = given(*a_pool(1, capabilities=capabilities), *an_sr(1))
        example.and_given(*create_default_templates(UUID))
        example.when_called("pool.set_default_SR", POOL, SR).then_apply()
        template = VmRef(derive_ref(f"{UUID}/template/Windows 11 or Server", "VM"))
        example.skip_commands(0).when_called("VM.clone", template, "desk").then_apply()
        (mine,) = (vm.ref for vm in example.guests.values() if vm.config.name_label == "desk")
        provisioned = example.when_called("VM.provision", mine)
        if capabilities:
            provisioned.then_apply()
            assert len(example.pool.vms[mine].VTPMs) == 1
        else:
            provisioned.then_refused("FEATURE_RESTRICTED", "restrict_vtpm")


def test_a_template_that_is_no_default_any_more_can_be_destroyed() -> None:
    template, example = other_media(), begun()
    example.when_called("VM.set_is_default_template", template, False).then_apply()
    example.when_called("VM.destroy", template).then_apply()
    assert template not in example.pool.vms


def test_a_reference_field_accepts_only_existing_objects() -> None:
    example = given(*a_pool(1), *an_sr(1), vm_created())
    gone = "OpaqueRef:none"
    for method, of, found in (
        ("pool.set_default_SR", POOL, SR),
        ("pool.set_suspend_image_SR", POOL, SR),
    ):
        example.when_called(method, of, gone).then_refused("HANDLE_INVALID", "SR", gone)
        for value in (NULL, found):
            example.when_called(method, of, value).then_apply()


def test_a_removed_sr_is_no_longer_a_default() -> None:
    example = given(*a_pool(1), *an_sr(1))
    example.when_called("pool.set_default_SR", POOL, SR).then_apply()
    (pbd,) = example.pool.pbds
    example.skip_commands(10).when_called("PBD.unplug", pbd).then_apply()
    host_succeeded(example, 11).then_apply()
    example.when_called("SR.forget", SR).then_apply()
    assert example.answer("pool.get_default_SR", POOL) == NULL
