"""The overlays that the agent writes itself are what qemu-img would create."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from shared.images.formats.qcow2_overlay import empty_overlay
from tests.contract.storage.srs import needs_qemu

pytestmark = needs_qemu


def describe(image: Path) -> dict[str, Any]:
    """Return what qemu-img reports about an image, which must pass its check without leaks."""
    found = dict[str, Any]()
    for command in ("info", "check"):
        found |= json.loads(subprocess.check_output(["qemu-img", command, "--output=json", image]))
    return {key: x for key, x in found.items() if key not in {"actual-size", "children"}}


@pytest.mark.parametrize(
    ("size", "backing_format", "cluster_bytes"),
    [
        ((1 << 20) + 1, "raw", 1 << 16),
        ((16 << 40) + 512, "qcow2", 1 << 16),
        (1 << 40, "qcow2", 1 << 20),
    ],
)
def test_an_overlay_equals_that_of_qemu_img_before_and_after_a_write(
    tmp_path: Path, size: int, backing_format: str, cluster_bytes: int
) -> None:
    image, create = tmp_path / "overlay", ("qemu-img", "create", "-q", "-f")
    subprocess.run([*create, backing_format, tmp_path / "base", "1M"], check=True)

    def write_to_the_end() -> list[dict[str, Any]]:
        before, commands = describe(image), (f"-c{x} -qP7 {size - 1} 1" for x in ("write", "read"))
        subprocess.run(["qemu-io", *commands, image], check=True)
        return [before, describe(image)]

    options = ("-F", backing_format, "-b", "base", "-o", f"cluster_size={cluster_bytes}")
    subprocess.run([*create, "qcow2", *options, image, str(size)], check=True)
    expected = write_to_the_end()
    image.write_bytes(
        empty_overlay(size, "base", backing_format=backing_format, cluster_bytes=cluster_bytes)
    )
    assert write_to_the_end() == expected
