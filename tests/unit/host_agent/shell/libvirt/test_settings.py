"""The agent's libvirt timeouts, and the files that it lets guests boot."""

from pathlib import Path

import pytest

from host_agent.shell.libvirt.settings import (
    DOMAIN_LOCK_TIMEOUT_S,
    LibvirtSettings,
    assert_bootable,
)
from shared.protocol.messages import DomainConfig
from shared.xenapi.errors import BootloaderFailed


def test_the_call_timeout_exceeds_libvirts_waits_for_a_locked_domain() -> None:
    """A call that times out is retried indefinitely.

    A refusal ends the operation, so the pool can continue without the host.
    """
    looks_and_deed = 3
    assert LibvirtSettings(uri="").call_s_max > looks_and_deed * DOMAIN_LOCK_TIMEOUT_S


def test_a_guest_gets_no_file_of_the_host_as_its_ramdisk(tmp_path: Path) -> None:
    """It could read it; the folder is where operators put what guests may have."""
    folder = tmp_path / "kernel"
    folder.mkdir()
    for file in (folder / "vmlinuz", tmp_path / "shadow"):
        file.write_text("")
    (folder / "link").symlink_to(tmp_path / "shadow")

    def boot(ramdisk: str) -> None:
        config = DomainConfig(
            vm_uuid="1",
            name_label="",
            incarnation=1,
            memory_static_max=1,
            memory_target=1,
            vcpus_max=1,
            vcpus_at_startup=1,
            kernel=str(folder / "vmlinuz"),
            ramdisk=ramdisk,
        )
        assert_bootable(config, str(folder))

    boot(str(folder / "vmlinuz"))
    for outside in (tmp_path / "shadow", folder / "link", folder / "../shadow"):
        with pytest.raises(BootloaderFailed, match="kernel_directory"):
            boot(str(outside))
