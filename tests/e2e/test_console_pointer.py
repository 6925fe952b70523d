"""A click on the console in a real browser lands on the same pixel in a real guest."""

import os
import shutil
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.hosts import default_cache
from tests.e2e.sdk.consoles import cookie, locations
from tests.support.browser import logged_in, needs_browser
from tests.support.consoles import RawConsole, raw_console
from tests.support.linux.image import COMMAND_LINE, LinuxUnavailable
from tests.support.linux.pointer import TABLET_MAX, build_pointer_guest
from tests.support.pool import running_pool, until
from tests.support.vms import vm_record

pytestmark = [needs_browser, pytest.mark.nightly, pytest.mark.libvirt]

# Fractions of the screen's width and height.
POSITIONS: Final = ((0.5, 0.5), (0.03, 0.95), (0.97, 0.05), (0.31, 0.62))


@pytest.mark.parametrize("machine", ["pc", "q35"])
def test_a_click_lands_on_the_same_pixel_in_the_guest(browser: Any, machine: str) -> None:
    if os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None:
        pytest.skip("an embedded QEMU driver needs root and qemu-system-x86_64")
    try:
        image = build_pointer_guest(default_cache())
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    limits = ("static_max", "dynamic_max", "dynamic_min")
    record = vm_record(
        "desktop",
        PV_args=COMMAND_LINE,
        platform={"device-model": machine},
        **{f"memory_{limit}": str(256 << 20) for limit in limits},
    )
    # The path of QEMU's socket is limited to 107 characters.
    with (
        tempfile.TemporaryDirectory(prefix="v") as directory,
        running_pool(Path(directory), hosts=1, hypervisor="embed") as pool,
        pool.session() as xenapi,
    ):
        (config,) = Path(directory).rglob("agent.toml")
        kernels = Path(tomllib.loads(config.read_text())["kernel_directory"])
        shutil.copytree(image.kernel.parent, kernels, dirs_exist_ok=True)
        files = {
            "PV_kernel": kernels / image.kernel.name,
            "PV_ramdisk": kernels / image.initrd.name,
        }
        vm = xenapi.VM.create(record | {field: str(path) for field, path in files.items()})
        xenapi.VM.start(vm, True, False)
        location = until(
            lambda: locations(xenapi, vm).get("vt100", ""), what="the VM has a console"
        )
        with raw_console(pool.server, location, headers=cookie(pool.log_in())) as serial:
            xenapi.VM.unpause(vm)
            serial.read_until(b"tablet ready")
            with logged_in(browser, pool.server, pool.user, pool.password) as page:
                page.get_by_role("link", name="desktop").click()
                page.get_by_role("link", name="Console").click()
                canvas = page.locator(".console canvas")
                until(lambda: canvas.evaluate("x => x.width") >= 640, what="the screen is shown")
                for fractions in POSITIONS:
                    assert_click_arrives(page, canvas, fractions, serial)
        xenapi.VM.hard_shutdown(vm)


def assert_click_arrives(
    page: Any, canvas: Any, fractions: tuple[float, float], serial: RawConsole
) -> None:
    """Click at a fraction of the screen, and compare the pixel with the one that the guest reports."""
    canvas.scroll_into_view_if_needed()
    box, size = canvas.bounding_box(), canvas.evaluate("x => [x.width, x.height]")
    origin, extent = (box["x"], box["y"]), (box["width"], box["height"])
    point = [round(origin[axis] + fractions[axis] * extent[axis]) for axis in (0, 1)]
    page.mouse.click(*point)
    serial.read_until(b"click ")
    reported = serial.read_until(b"\n").split()
    for axis in (0, 1):
        # The browser scales the screen, so the position is rounded to one of the guest's pixels.
        clicked = (point[axis] - origin[axis]) / extent[axis] * size[axis]
        assert abs(round(int(reported[axis]) / TABLET_MAX * size[axis]) - clicked) <= 1
