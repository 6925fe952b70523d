"""A VM's UEFI variables go into the log, and back into the NVRAM of any firmware."""

import base64
import struct
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from host_agent.core.firmware.efi_variables import export_variables, nvram_image
from shared.xenapi.errors import InvalidValue
from tests.unit.host_agent.core.firmware.nvram_images import (
    ADDED,
    DELETED,
    GUID,
    REPLACED,
    SPACE,
    nvram,
    variable,
)

SECURE_BOOT: Final = ("KEK", "db", "dbx", "SecureBootEnable", "CustomMode", "VendorKeysNv")


def names(saved: str) -> list[str]:
    """The variables in a value of VM.NVRAM, read as varstored does."""
    content = base64.b64decode(saved)
    mark, version, count, length = struct.unpack_from("<4sIQQ", content)
    assert (mark, version, length) == (b"VARS", 1, len(content) - 24)
    found, place = [], 24
    for _ in range(count):
        (size,) = struct.unpack_from("<Q", content, place)
        found.append(content[place + 8 : place + 8 + size].decode("utf-16-le"))
        place += 8 + size
        (size,) = struct.unpack_from("<Q", content, place)
        place += 8 + size + 16 + 4 + 16 + 32
    assert place == len(content)
    return found


@given(
    st.dictionaries(
        st.text(st.characters(codec="ascii", min_codepoint=32), min_size=1),
        st.binary(max_size=90),
        max_size=6,
    )
)
def test_variables_are_the_same_in_another_firmware(wanted: dict[str, bytes]) -> None:
    # The tests below cover the boot counter, and the variables that depend on a platform key.
    for name in ("MTC", *([] if "PK" in wanted else SECURE_BOOT)):
        wanted.pop(name, None)
    saved = export_variables(nvram(*(variable(name, data) for name, data in wanted.items())))
    elsewhere = nvram_image(nvram(space=2 * SPACE), saved)

    assert export_variables(elsewhere) == saved
    assert len(elsewhere) == len(nvram(space=2 * SPACE))
    assert elsewhere.endswith(b"working area")
    assert bool(saved) == bool(wanted)


def test_only_live_variables_are_exported() -> None:
    written = nvram(
        variable("Boot0001", b"old", DELETED),
        variable("BootOrder", b"old", REPLACED),
        variable("Boot0001", b"new"),
        variable("BootOrder", b"new"),
        variable("Timeout", b"5", REPLACED),
    )
    plain = nvram(
        variable("Timeout", b"5"), variable("BootOrder", b"new"), variable("Boot0001", b"new")
    )
    assert export_variables(written) == export_variables(plain)


@given(st.binary(max_size=300))
def test_arbitrary_nvram_content_is_harmless(written: bytes) -> None:
    odd = struct.pack("<HBBIQ16sIII", 0x55AA, ADDED, 0, 7, 0, bytes(16), 0, 3, 1)
    for record in (written, odd + GUID + written):
        saved = export_variables(nvram(record))
        assert export_variables(nvram_image(nvram(), saved)) == saved


def test_a_boot_without_changes_exports_the_same_variables() -> None:
    first = nvram(variable("MTC", b"1"), variable("Lang", b"en"))
    second = nvram(variable("MTC", b"1", DELETED), variable("Lang", b"en"), variable("MTC", b"2"))
    assert export_variables(first) == export_variables(second)


def test_a_vm_without_keys_gets_those_of_the_firmware_and_keeps_its_own_boot_entries() -> None:
    keys = nvram(
        variable("PK", b"vendor"), variable("db", b"vendor"), variable("Boot0001", b"menu")
    )
    own = export_variables(nvram(variable("Boot0001", b"debian"), variable("VendorKeysNv", b"1")))

    assert names(export_variables(nvram_image(keys, own))) == ["Boot0001", "PK", "db"]
    assert b"debian" in nvram_image(keys, own)
    assert b"menu" not in nvram_image(keys, own)


def test_a_vm_with_keys_of_its_own_keeps_them() -> None:
    keys = nvram(variable("PK", b"vendor"), variable("db", b"vendor"))
    own = export_variables(nvram(variable("PK", b"own")))
    assert export_variables(nvram_image(keys, own)) == own


def test_a_vm_without_variables_gets_the_firmwares_template() -> None:
    template = nvram(variable("PK", b"vendor"), variable("MTC", b"1"))
    assert nvram_image(template, "") == template


@pytest.mark.parametrize("image", [b"", bytes(4096), nvram()[:99], nvram(), b"\xff" * 4096])
def test_an_image_without_variables_exports_nothing(image: bytes) -> None:
    assert export_variables(image) == ""


def test_invalid_saved_variables_are_refused() -> None:
    valid = export_variables(nvram(variable("PK", b"own")))
    cut = base64.b64encode(base64.b64decode(valid)[:-1]).decode()
    for saved in ("x", "eA==", cut, base64.b64encode(bytes(64)).decode()):
        with pytest.raises(InvalidValue):
            nvram_image(nvram(), saved)
    with pytest.raises(InvalidValue):
        nvram_image(nvram(space=16), valid)
