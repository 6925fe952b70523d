"""An update never changes the definition of a VM that has hardware version 1."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from tests.golden.domains import SAMPLES, definitions


@pytest.mark.parametrize("version", [{}, {HARDWARE_VERSION: "1"}])
def test_the_definitions_of_version_1_are_unchanged(version: dict[str, str]) -> None:
    samples = tuple(replace(each, platform={**each.platform, **version}) for each in SAMPLES)
    assert definitions(samples) == Path(__file__).with_name("version_1_domains.xml").read_text()
