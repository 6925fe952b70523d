"""A boot adds the Secure Boot certificates of 2023, loses nothing, and never fails for it."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from host_agent.core.firmware.efi_variables import nvram_image
from host_agent.shell.qemu import firmware, microsoft_certificates
from host_agent.shell.qemu.firmware import read_nvram, write_nvram
from host_agent.shell.qemu.microsoft_certificates import CertificateCache
from shared.protocol.messages import UefiConfig
from shared.xenapi.secure_boot import (
    KEK_2023,
    PREDECESSORS,
    WINDOWS_2011,
    WINDOWS_2023,
    missing_certificates,
    read_certificates,
)
from shared.xenapi.varstored import EfiVariable, decode_variables, encode_variables
from tests.support.secure_boot import old_variables
from tests.unit.host_agent.core.firmware.nvram_images import describe, nvram
from vmpool.machine.doctor.qemu import check_secure_boot_certificates


@pytest.fixture
def template(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The NVRAM template of a firmware that enrolls the certificates of 2011."""
    monkeypatch.setattr(firmware, "DESCRIPTOR_DIRECTORIES", (tmp_path,))
    path = describe(tmp_path, "secure", "secure-boot", "enrolled-keys")
    keys = [each for each in old_variables() if each.name != "Boot0001"]
    path.write_bytes(nvram_image(nvram(space=32_768), encode_variables(keys)))
    return path


def boot(
    template: Path, saved: list[EfiVariable], *, is_marked: bool = False, is_resume: bool = False
) -> list[EfiVariable]:
    """Return the variables with which the guest starts, or [] for the unchanged template."""
    uri, text = f"qemu:///embed?root={template.parent}", encode_variables(saved) if saved else ""
    uefi = UefiConfig(has_secure_boot=True, variables=text, updates_certificates=is_marked)
    write_nvram(uri, "vmpool-a", "a", uefi, is_resume=is_resume)
    return decode_variables(read_nvram(uri, "vmpool-a"))


def new_certificates(variables: list[EfiVariable]) -> set[str]:
    return {x for each in variables for x in read_certificates(each.data) if x in PREDECESSORS}


def test_a_new_vm_gets_all_certificates_of_2023(template: Path) -> None:
    assert new_certificates(boot(template, [])) == {*PREDECESSORS}


def test_an_existing_vm_is_updated_only_on_request_and_only_by_a_boot(template: Path) -> None:
    old = old_variables()
    assert boot(template, old) == old
    assert boot(template, old, is_marked=True, is_resume=True) == old
    assert boot(template, [], is_resume=True) == []


def test_an_update_only_appends_to_kek_and_db_and_can_be_repeated(template: Path) -> None:
    old = old_variables()
    new = boot(template, old, is_marked=True)

    assert new_certificates(new) == {*PREDECESSORS}
    assert [x._replace(data=x.data[: len(y.data)]) for x, y in zip(new, old, strict=True)] == old
    assert sorted(each.name for each in new if each not in old) == ["KEK", "db"]
    assert boot(template, old, is_marked=True) == new == boot(template, new, is_marked=True)


def test_an_update_respects_the_owners_choice_of_keys(template: Path) -> None:
    own = old_variables(platform_key=b"Example Corporation")
    assert boot(template, own, is_marked=True) == own
    windows_only = boot(template, old_variables(db=(WINDOWS_2011,)), is_marked=True)
    assert new_certificates(windows_only) == {KEK_2023, WINDOWS_2023}


def test_a_vm_with_a_full_variable_store_starts_without_the_update(template: Path) -> None:
    full = sorted([*old_variables(), EfiVariable(bytes(16), "Big", 7, bytes(16), bytes(25_000))])
    assert boot(template, full, is_marked=True) == full


@pytest.mark.parametrize(
    "script", [None, "exit 3", "echo nonsense", """echo '{"variables": []}'""", "exec sleep 60"]
)
def test_a_broken_tool_blocks_no_start_and_is_reported(
    template: Path, monkeypatch: pytest.MonkeyPatch, script: str | None
) -> None:
    old, tool = old_variables(), template.with_name("tool")
    if script:
        tool.symlink_to("/bin/sh")  # The sandbox runs only programs from system directories.
    monkeypatch.setattr(microsoft_certificates, "TOOL", tool)
    monkeypatch.setattr(microsoft_certificates, "_ARGUMENTS", ("-c", script))
    monkeypatch.setattr(microsoft_certificates, "TOOL_TIMEOUT_S", 0.2)
    monkeypatch.setattr(firmware, "_certificates", CertificateCache())

    assert boot(template, old, is_marked=True) == old
    (finding,) = check_secure_boot_certificates("qemu:///system")
    assert str(tool) in finding.text


def test_the_doctor_accepts_the_installed_tool() -> None:
    assert [*check_secure_boot_certificates("qemu:///system")] == []


@settings(deadline=None)
@given(st.integers(0, 80), st.binary(max_size=40))
def test_a_damaged_signature_database_raises_no_error(offset: int, damage: bytes) -> None:
    missing_certificates(
        [
            x._replace(data=x.data[:offset] + damage + x.data[offset + len(damage) :])
            if x.name == "db"
            else x
            for x in old_variables()
        ]
    )
