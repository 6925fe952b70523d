"""The time limits of the sandboxed check of an uploaded image."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.transfers.image_check import check_image
from shared.images.qemu_img import run
from shared.untrusted import sandboxed_parser
from shared.untrusted.sandbox import start_sandboxed
from tests.contract.storage.srs import needs_qemu

pytestmark = needs_qemu


async def test_the_cpu_limit_grows_with_the_file_up_to_a_maximum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image, limits_s = tmp_path / "disk.vmdk", list[int]()

    def start(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        limits_s.append(options["cpu_s_max"])
        return start_sandboxed(*arguments, **options)

    monkeypatch.setattr(sandboxed_parser, "start_sandboxed", start)
    await run(("create", "-f", "vmdk", image, "1M"))
    for size_gib in (1, 8, 1_024):
        os.truncate(image, size_gib << 30)
        await check_image(image, "vmdk")
    assert limits_s == [60, 180, 1_800]
