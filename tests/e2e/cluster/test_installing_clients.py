"""A VM that the CLI or the web UI creates is complete or absent, whichever process dies.

The agent of the SR's host is frozen to hold an installation between its first and its last step.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.browser import CONNECTION_ERRORS, logged_in, needs_browser, running_browser
from tests.support.cli import argv, cluster_options, environment, reset_sigint, vmpool_on
from tests.support.cluster import PASSWORD, USER, RunningCluster
from tests.support.ovf import ovf
from tests.support.pool import WAIT_TIMEOUT_S, until

pytestmark = [
    pytest.mark.nats,
    pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd"),
]
HOST: Final = "host1"


@dataclass(frozen=True)
class Stage:
    """A cluster with an empty SR of HOST."""

    cluster: RunningCluster
    sr: str
    sr_name: str

    @contextmanager
    def running(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        """Run a `vmpool vm` command that creates its disks in the SR."""
        options = ("--sr", self.sr_name)
        with subprocess.Popen(
            argv(*cluster_options(self.cluster), "vm", *words, *options),
            env=environment(self.cluster.data),
            preexec_fn=reset_sigint,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            try:
                yield command
            finally:
                command.kill()

    @contextmanager
    def creating(self) -> Iterator[tuple[subprocess.Popen[str], Callable[[], None]]]:
        """Hold `vm create --disk` at its disk. Yield the command, and a function that ends the hold.

        The agent is frozen only when the command has started up and reads its record, because the
        host would otherwise be declared dead on a slow machine.
        """
        os.mkfifo(record := self.cluster.data / f"{self.sr_name}.json")
        words = ("create", "web", "--disk", "16MiB", "--from-json", str(record))
        with self.running(*words) as command, ExitStack() as hold:
            with record.open("w") as pipe:
                hold.enter_context(self.cluster.parts[HOST].frozen())
                pipe.write("{}")
            self.await_disk_creation()
            yield command, hold.close

    def call(self, method: str, *parameters: Any) -> Any:
        return self.cluster.call_with_retry(lambda xenapi: getattr(xenapi, method)(*parameters))

    def installations(self, *statuses: str) -> list[dict[str, Any]]:
        tasks = self.call("task.get_all_records").values()
        return [
            x for x in tasks if x["name_label"] == "Async.VM.install" and x["status"] in statuses
        ]

    def await_disk_creation(self) -> None:
        until(lambda: self.call("SR.get_current_operations", self.sr), what="a disk is created")

    def outcome(self) -> tuple[list[list[str]], list[str]]:
        """Wait for all installations, and return the disks of each VM `web`, and those of the SR."""
        until(lambda: not self.installations("pending", "cancelling"), what="the installation ends")
        vms = self.call("VM.get_by_name_label", "web")
        disks = [[self.call("VBD.get_VDI", x) for x in self.call("VM.get_VBDs", vm)] for vm in vms]
        return disks, self.call("SR.get_VDIs", self.sr)

    def assert_one_complete_vm(self) -> str:
        """Assert that there is one VM with the SR's only disk, and return that disk."""
        attached, (disk,) = self.outcome()
        assert attached == [[disk]]
        return str(disk)


@pytest.fixture
def stage(cluster: RunningCluster, tmp_path: Path) -> Stage:
    with cluster.session() as xenapi:
        (host,), name = xenapi.host.get_by_name_label(HOST), tmp_path.name
        config = {"location": str(cluster.data / name)}
        sr = xenapi.SR.create(host, config, "0", name, "", "file", "user", False, {})
    return Stage(cluster, sr, name)


def test_ctrl_c_during_vm_create_leaves_nothing(stage: Stage) -> None:
    with stage.creating() as (command, release):
        command.send_signal(signal.SIGINT)
        until(lambda: stage.installations("cancelling"), what="the task is cancelled")
        release()
        assert command.wait(WAIT_TIMEOUT_S) == 130
    assert stage.outcome() == ([], [])


def test_the_pool_completes_the_vm_of_a_killed_client(stage: Stage) -> None:
    with stage.creating() as (command, _):
        command.kill()
        command.wait()
    stage.assert_one_complete_vm()


def test_a_client_that_is_killed_during_its_upload_leaves_nothing(
    stage: Stage, tmp_path: Path
) -> None:
    image = tmp_path / "web.vhd"  # Its holes are sent, so the upload does not end.
    create = ("qemu-img", "create", "-q", "-f", "vpc", "-o", "subformat=fixed", image, "1T")
    subprocess.run(create, check=True)

    def is_uploading() -> bool:
        tasks = stage.call("task.get_all_records").values()
        return any(x["name_label"] == "Import a disk" and 0 < x["progress"] < 1 for x in tasks)

    with stage.running("import", str(image)):
        until(is_uploading, what="the upload runs")
    assert stage.outcome() == ([], [])
    assert "upload of web disk has failed" in stage.installations("failure")[-1]["error_info"][-1]


def test_vm_create_gives_one_complete_vm_although_the_leader_dies(stage: Stage) -> None:
    cluster = stage.cluster
    leader = cluster.wait_for_leader()
    with stage.creating() as (command, release):
        cluster.parts[leader].kill()
        release()
        uuid, errors = command.communicate(timeout=WAIT_TIMEOUT_S)
    assert (command.returncode, "starts again" in errors) == (0, True), errors
    stage.assert_one_complete_vm()
    assert stage.call("VM.get_by_name_label", "web") == [stage.call("VM.get_by_uuid", uuid.strip())]


@pytest.mark.nightly
@pytest.mark.parametrize("file", ["web.vhd", "web.ovf"])
def test_an_upload_is_repeated_from_its_start_after_the_leader_has_died(
    stage: Stage, tmp_path: Path, file: str
) -> None:
    cluster, content, image = stage.cluster, os.urandom(1 << 20), tmp_path / "web.vhd"
    leader = cluster.wait_for_leader()
    create = ("qemu-img", "create", "-q", "-f", "vpc", "-o", "subformat=fixed", image, "128M")
    subprocess.run(create, check=True)
    with image.open("r+b") as opened:
        opened.write(content)
    (tmp_path / "web.ovf").write_bytes(ovf().replace(b"a.img", b"web.vhd"))

    def is_uploading() -> bool:
        disks = stage.call("VDI.get_all_records").values()
        return any(x["SR"] == stage.sr and x["missing"] for x in disks)

    with stage.running("import", str(tmp_path / file), "--name", "web") as command:
        until(is_uploading, what="the upload runs")
        cluster.parts[leader].kill()
        errors = command.communicate(timeout=2 * WAIT_TIMEOUT_S)[1]
    assert (command.returncode, "starts again" in errors) == (0, True), errors
    vmpool_on(cluster, "vdi", "export", stage.assert_one_complete_vm(), str(tmp_path / "copy.raw"))
    with (tmp_path / "copy.raw").open("rb") as copy:
        assert copy.read(len(content)) == content


@needs_browser
@pytest.mark.nightly
def test_the_web_ui_creates_one_complete_vm_although_the_leader_dies(stage: Stage) -> None:
    cluster = stage.cluster
    leader = cluster.wait_for_leader()
    server = f"https://{cluster.addresses[leader]}"
    with (
        running_browser() as browser,
        logged_in(browser, server, USER, PASSWORD, tolerated=CONNECTION_ERRORS) as page,
    ):
        page.get_by_role("button", name="New VM").click()
        dialog = page.get_by_role("dialog")
        dialog.get_by_label("Name", exact=True).fill("web")
        dialog.get_by_label("Storage").select_option(stage.sr)
        dialog.get_by_label("Start after creation").uncheck()
        with cluster.parts[HOST].frozen():
            dialog.get_by_role("button", name="Create", exact=True).click()
            dialog.get_by_role("progressbar").wait_for()
            stage.await_disk_creation()
            cluster.parts[leader].kill()
        page.get_by_role("complementary", name="web").wait_for(timeout=WAIT_TIMEOUT_S * 1000)
    stage.assert_one_complete_vm()
