"""Rate limits in libvirt's XML."""

from host_agent.core.domains.device_limits import changed_limits, with_limits
from host_agent.core.domains.errors import Operation, translate_error
from shared.protocol.devices import NO_LIMIT, DeviceLimit

MAC = "02:00:00:00:00:0a"
DOMAIN = (
    '<domain><devices><disk><target dev="vda" /></disk>'
    f'<interface><mac address="{MAC}" /></interface></devices></domain>'
)
DISK, NIC = {"vda": DeviceLimit(kib_per_s=4, iops=9)}, {MAC: DeviceLimit(kib_per_s=1_000)}


def test_limits_have_the_units_of_libvirt_and_apply_to_sent_traffic() -> None:
    xml = with_limits(DOMAIN, DISK | NIC)
    assert '<bandwidth><outbound average="1024" burst="1000" /></bandwidth>' in xml
    assert "<total_bytes_sec>4096</total_bytes_sec><total_iops_sec>9</total_iops_sec>" in xml
    assert with_limits(xml, {}) == DOMAIN


def test_only_listed_devices_with_another_limit_are_changed() -> None:
    xml = with_limits(DOMAIN, DISK | NIC)
    assert changed_limits(DOMAIN, DISK | NIC | {"vdb": DeviceLimit(iops=1)}) == (DISK, NIC)
    assert changed_limits(xml, DISK | NIC) == ({}, {})
    assert changed_limits(xml, {MAC: NO_LIMIT}) == ({}, {MAC: NO_LIMIT})


def test_every_operation_names_the_modules_that_a_kernel_lacks() -> None:
    text = "Child process (tc filter add dev vnet0 parent ffff: ...) unexpected exit status 2"
    for operation in Operation:
        error = translate_error(1, text, vm_uuid="", operation=operation)
        assert error.code in {"OPERATION_NOT_ALLOWED", "VM_MIGRATE_FAILED"}
        assert "act_police" in error.parameters[-1]
