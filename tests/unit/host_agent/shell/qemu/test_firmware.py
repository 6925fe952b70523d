"""Which UEFI firmware a host has, and that the NVRAM of a guest counts only once it has run."""

from pathlib import Path

import pytest

from host_agent.shell.qemu import firmware
from host_agent.shell.qemu.firmware import (
    firmware_capabilities,
    nvram_template,
    read_nvram,
    remove_nvram,
    write_nvram,
)
from shared.protocol.messages import UefiConfig
from shared.xenapi.errors import VmIncompatibleWithThisHost
from tests.unit.host_agent.core.firmware.nvram_images import describe, nvram, variable


@pytest.fixture
def packaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of packaged descriptions; an administrator's are in `etc` beside it."""
    folder = tmp_path / "share"
    monkeypatch.setattr(firmware, "DESCRIPTOR_DIRECTORIES", (folder, tmp_path / "etc"))
    return folder


def test_the_firmware_is_the_first_that_fits_as_for_libvirt(packaged: Path) -> None:
    arm = [{"architecture": "aarch64", "machines": ["virt-*"]}]
    describe(packaged, "10-arm", targets=arm)
    describe(packaged, "20-no-keys", "secure-boot")
    (packaged / "25-broken.json").write_text("{")
    plain = describe(packaged, "50-plain")
    secure = describe(packaged, "60-secure", "secure-boot", "enrolled-keys")
    describe(packaged, "70-plain")

    assert nvram_template(has_secure_boot=False) == plain
    assert nvram_template(has_secure_boot=True) == secure

    # An administrator's empty file hides the packaged one of the same name.
    local = packaged.with_name("etc")
    local.mkdir()
    (local / "60-secure.json").touch()
    assert nvram_template(has_secure_boot=True) is None


@pytest.fixture
def uri(packaged: Path, tmp_path: Path) -> str:
    """A driver on a host whose only firmware has no Secure Boot."""
    describe(packaged, "50-plain").write_bytes(nvram(variable("Lang", b"1")))
    return f"qemu:///embed?root={tmp_path}"


def test_a_host_reports_the_firmware_that_it_has(uri: str) -> None:
    assert firmware_capabilities(uri) == ("uefi",)
    assert firmware_capabilities("qemu:///system") == ("uefi",)
    # Another machine's files are not to be seen from here.
    assert firmware_capabilities("qemu+tcp://other/system") == ()
    assert firmware_capabilities("test:///default") == ()


def test_a_guest_that_needs_missing_firmware_is_refused(uri: str) -> None:
    with pytest.raises(VmIncompatibleWithThisHost):
        write_nvram(uri, "vmpool-a", "a", UefiConfig(has_secure_boot=True))
    assert read_nvram(uri, "vmpool-a") == ""


def test_nvram_counts_once_the_guest_has_run(uri: str, tmp_path: Path) -> None:
    write_nvram(uri, "vmpool-a", "a", UefiConfig())
    path = tmp_path / "lib/qemu/nvram/vmpool-a_VARS.fd"
    assert path.exists()
    assert read_nvram(uri, "vmpool-a") == ""

    path.write_bytes(nvram(variable("Lang", b"1"), variable("BootOrder", b"1")))
    kept = read_nvram(uri, "vmpool-a")
    remove_nvram(uri, "vmpool-a")
    assert read_nvram(uri, "vmpool-a") == ""

    write_nvram(uri, "vmpool-a", "a", UefiConfig(variables=kept))
    assert read_nvram(uri, "vmpool-a") == kept != ""
