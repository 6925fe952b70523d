"""One command or one form leads from the image catalog to a running VM, with a local mirror."""

import hashlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.simulated.actions import HAS_AGENT
from tests.e2e.conftest import MakeVm
from tests.support.browser import logged_in, needs_browser, open_view
from tests.support.cli import json_output, vmpool
from tests.support.disks import assert_same_disks
from tests.support.http_proxy import PASSWORD, USER, recording_proxy
from tests.support.image_mirror import Mirror, serving_mirror
from tests.support.input_devices import Mouse
from tests.support.pool import RunningPool, until
from tests.support.ssh_keys import SSH_KEY

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


@pytest.fixture
def image(tmp_path: Path) -> bytes:
    """A qcow2 image that arrives in several chunks."""
    raw, qcow2 = tmp_path / "disk.raw", tmp_path / "disk.qcow2"
    raw.write_bytes(b"boot".ljust(4 << 20, b"x"))
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, qcow2], check=True)
    return qcow2.read_bytes()


@pytest.fixture
def mirror(pool: RunningPool, xenapi: Any, tmp_path: Path) -> Iterator[Mirror]:
    """The mirror that the pool's catalog names. The test's VMs and templates are deleted."""
    before, catalog = set(xenapi.VM.get_all()), pool.data / "images.toml"
    with serving_mirror(tmp_path / "mirror") as served:
        catalog.write_text(served.catalog())
        yield served
    catalog.unlink()
    for vm in set(xenapi.VM.get_all()) - before:
        if xenapi.VM.get_power_state(vm) != "Halted":
            xenapi.VM.hard_shutdown(vm)
        xenapi.VM.uninstall(vm, xenapi.VM.get_uninstalled_objects(vm))


def test_one_command_downloads_an_image_and_starts_numbered_vms(
    pool: RunningPool, xenapi: Any, mirror: Mirror, image: bytes
) -> None:
    path, disks = mirror.publish("rocky-9", image), xenapi.VDI.get_all_records()
    create = (
        "vm",
        "create",
        "rock",
        "--image",
        "rocky-9",
        "--ssh-key",
        SSH_KEY,
        "--memory",
        "256MiB",
    )
    path.write_bytes(image[:-1] + b"y")
    assert "has the sha256 checksum" in vmpool(pool, *create, code=1).stderr
    assert_same_disks(xenapi, disks)

    path.write_bytes(image)
    made = json_output(pool, *create, "--count", "2", "--start", "--disk", "11GiB")
    assert [each["name_label"] for each in made] == ["rock-1", "rock-2"]
    vm = xenapi.VM.get_record(made[1]["ref"])
    assert (vm["power_state"], vm["memory_static_max"]) == ("Running", str(256 << 20))
    disk, _seed = (xenapi.VDI.get_record(xenapi.VBD.get_VDI(x)) for x in vm["VBDs"])
    assert (disk["name_label"], disk["virtual_size"]) == ("rock-2 disk", str(11 << 30))
    assert len(vm["VIFs"]) == 1

    mirror.requests.clear()
    again = vmpool(pool, *create[:2], "rock-1", *create[3:], "--wait", code=1)
    assert "a simulated host runs no SSH server" in again.stderr
    assert "Another VM is named rock-1" in again.stderr
    assert mirror.requests == []
    assert [x["name"] for x in json_output(pool, "image", "list") if x["template"]] == ["rocky-9"]
    assert "up to date" in vmpool(pool, "image", "download", "rocky-9", "--refresh").stderr


def test_the_advice_for_a_pool_without_internet_access_works(
    pool: RunningPool, xenapi: Any, mirror: Mirror, image: bytes
) -> None:
    refused = vmpool(pool, "vm", "create", "off", "--image", "debian-13", code=1).stderr
    assert "vmpool vm import FILE --template --name my-image" in refused
    file = str(mirror.publish("debian-13", image))
    upload = ("vm", "import", file, "--template", "--name", "my-image", "--sha256")
    assert "has the sha256 checksum" in vmpool(pool, *upload, "0" * 64, code=1).stderr
    vmpool(pool, *upload, hashlib.sha256(image).hexdigest())
    options = ("--guest-user", "anna", "--guest-password", "--ip", "192.0.2.9/24")
    vmpool(pool, "vm", "create", "off", "--image", "my-image", *options, stdin="hush-hush")
    (vm,) = xenapi.VM.get_by_name_label("off")
    xenapi.VM.add_to_platform(vm, HAS_AGENT, "false")  # An agent would report other addresses.
    vmpool(pool, "vm", "start", "off")
    (row,) = (x for x in json_output(pool, "vm", "list") if x["name"] == "off")
    assert row["addresses"] == ["192.0.2.9"]
    assert len(xenapi.VM.get_VIFs(vm)) == 1
    logs = [*pool.data.rglob("*.log"), *pool.data.rglob("*.sqlite*")]
    assert [x for x in logs if b"hush-hush" in x.read_bytes()] == []


def test_downloads_use_the_proxy_and_a_url_import_verifies_its_checksum(
    pool: RunningPool, xenapi: Any, mirror: Mirror
) -> None:
    # This label is too long for the DNS, so the lookup fails without a query.
    server, disks = f"http://{'a' * 64}.example", xenapi.VDI.get_all_records()
    (pool.data / "images.toml").write_text(mirror.catalog().replace(mirror.url, server))
    with recording_proxy() as proxy:
        login = {"url": proxy.url, "user": USER, "password": PASSWORD}
        xenapi.pool.set_http_proxy(*xenapi.pool.get_all(), login)
        try:
            vmpool(pool, "image", "download", "almalinux-9", code=1)
            words = ("vm", "import", f"{server}/a.raw", "--template", "--sha256", "0" * 64)
            assert "has the sha256 checksum" in vmpool(pool, *words, code=1).stderr
        finally:
            xenapi.pool.set_http_proxy(*xenapi.pool.get_all(), {"url": ""})
    assert "x86_64/images/CHECKSUM" in str(proxy.requests)
    assert_same_disks(xenapi, disks)


@needs_browser
def test_the_form_needs_at_most_five_clicks_from_the_catalog_to_an_ssh_command(
    page: Any, xenapi: Any, mirror: Mirror, image: bytes
) -> None:
    mirror.publish("debian-13", image)
    mouse, dialog = Mouse(page), page.get_by_role("dialog")
    mouse.press(page.get_by_role("button", name="New VM").first)
    mouse.write(dialog.get_by_label("Name", exact=True), "clicked")
    mouse.choose(dialog.get_by_role("combobox", name="Template"), "Debian 13 (trixie)")
    mouse.write(dialog.get_by_label("Public SSH keys"), f"{SSH_KEY}\n{SSH_KEY}2")
    mouse.write(dialog.get_by_label("Memory (GiB)"), "0.25")
    mouse.write(dialog.get_by_label("IP address"), "192.0.2.9")
    mouse.enter()
    dialog.get_by_text("expected a host address such as").wait_for()
    mouse.write(dialog.get_by_label("IP address"), "192.0.2.9/24")
    mouse.press(dialog.get_by_role("button", name="Create", exact=True))
    # The command has the static address only until the simulated guest reports its own.
    page.get_by_text("ssh debian@").wait_for()
    assert mouse.clicks <= 5
    (vm,) = xenapi.VM.get_by_name_label("clicked")
    assert xenapi.VM.get_other_config(vm)["static-address"] == "192.0.2.9"

    mouse.press(page.get_by_role("button", name="New VM").first)
    mouse.write(dialog.get_by_label("Name", exact=True), "clicked")
    dialog.get_by_text("Another VM is already named clicked").wait_for()
    mouse.choose(dialog.get_by_role("combobox", name="Template"), "Debian 13 (trixie)")
    mouse.write(dialog.get_by_label("Memory (GiB)"), "0.25")
    mouse.write(dialog.get_by_label("Number of VMs"), "2")
    mouse.enter()
    page.get_by_role("complementary", name="clicked-2").wait_for()
    for name in ("clicked-1", "clicked-2"):
        (vm,) = xenapi.VM.get_by_name_label(name)
        until(lambda vm=vm: xenapi.VM.get_power_state(vm) == "Running", what=f"{name} runs")  # type: ignore[misc]
    assert len(mirror.requests) == 2
    open_view(page, "Audit log")
    page.get_by_text("as clicked-2").first.wait_for()
    assert not page.get_by_text("The block on start").first.is_visible()
    assert page.get_by_text("Cancelled after").count() == 0


@needs_browser
def test_the_form_continues_after_a_failure_without_duplicates(
    browser: Any, pool: RunningPool, xenapi: Any
) -> None:
    def refuse_second_vm(route: Any) -> None:
        if "again-2" in route.request.post_data:
            route.fulfill(status=413)
        else:
            route.fallback()

    with logged_in(browser, pool.server, pool.user, pool.password, tolerated="413") as page:
        dialog = page.get_by_role("dialog")
        page.get_by_role("button", name="New VM").first.click()
        dialog.get_by_label("Name", exact=True).fill("again")
        dialog.get_by_label("Number of VMs").fill("2")
        dialog.get_by_label("Start after creation").uncheck()
        page.route("**/jsonrpc", refuse_second_vm)
        dialog.get_by_role("button", name="Create", exact=True).click()
        dialog.get_by_text("The request is too large").wait_for()
        dialog.get_by_text("Created so far: again-1.").wait_for()
        page.unroute("**/jsonrpc")
        dialog.get_by_role("button", name="Create", exact=True).click()
        page.get_by_role("complementary", name="again-2").wait_for()
    assert len(xenapi.VM.get_by_name_label("again-1")) == 1


@needs_browser
def test_the_search_finds_the_static_address_of_a_halted_vm(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    page.get_by_role("searchbox").fill("192.0.2.77")
    xenapi.VM.add_to_other_config(make_vm("addressed"), "static-address", "192.0.2.77")
    page.get_by_role("main").get_by_role("link", name="addressed").wait_for()
