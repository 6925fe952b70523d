"""The probes of the things that libvirt needs for a start, against the real daemons."""

import asyncio
import os
import shutil
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from host_agent.shell.qemu.helper_probes import HelperDaemon, check_emulator, helper_daemons
from tests.support.pool import until


@pytest.mark.parametrize(
    ("settings", "daemons"),
    [
        ('#stdio_handler = "file"\n#lock_manager = "lockd"\n', ["virtlogd"]),
        ('stdio_handler = "file"\n lock_manager="lockd"\n', ["virtlockd"]),
        ("stdio_handler = 'file'\n", []),
    ],
)
def test_only_the_daemons_that_libvirt_uses_are_probed(
    tmp_path: Path, settings: str, daemons: list[str]
) -> None:
    (tmp_path / "qemu.conf").write_text(settings)
    assert helper_daemons(tmp_path / "qemu.conf") == daemons


@pytest.mark.skipif(not shutil.which("qemu-system-x86_64"), reason="needs QEMU")
def test_a_missing_kvm_device_matters_only_to_a_host_that_uses_kvm(tmp_path: Path) -> None:
    check_emulator(needs_kvm=False, device=tmp_path / "kvm")
    with pytest.raises(FileNotFoundError):
        check_emulator(needs_kvm=True, device=tmp_path / "kvm")


@pytest.mark.skipif(not shutil.which("qemu-system-x86_64"), reason="needs QEMU")
def test_an_agent_that_may_not_open_the_kvm_device_does_not_blame_the_daemon() -> None:
    # Not even root may write to this file.
    forbidden = Path("/sys/kernel/uevent_seqnum")
    if os.statvfs(forbidden).f_flag & os.ST_RDONLY:
        pytest.skip("needs a writable sysfs")
    check_emulator(needs_kvm=True, device=forbidden, has_daemon=True)
    with pytest.raises(PermissionError):
        check_emulator(needs_kvm=True, device=forbidden)


@pytest.mark.parametrize("name", ["virtlogd", "virtlockd"])
def test_a_check_waits_for_a_stopped_daemon_and_fails_without_one(name: str) -> None:
    if (
        not shutil.which(name)
        or subprocess.run(("unshare", "--mount", "true"), check=False).returncode
    ):
        pytest.skip(f"needs {name} and a mount namespace")
    script = f"mount -t tmpfs none /run && exec {name}"

    async def check_all(daemon: subprocess.Popen[bytes], helper: HelperDaemon) -> None:
        await helper.check()
        daemon.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, daemon.pid, os.WSTOPPED)  # noqa: ASYNC222 - returns immediately
        check = asyncio.create_task(helper.check())
        assert not (await asyncio.wait([check], timeout=0.1))[0]
        daemon.send_signal(signal.SIGCONT)
        await check
        daemon.kill()
        daemon.wait()
        for _ in range(2):
            with pytest.raises((ConnectionError, FileNotFoundError)):
                await helper.check()

    with subprocess.Popen(("unshare", "--mount", "sh", "-c", script)) as daemon:
        directory = Path(f"/proc/{daemon.pid}/root/run/libvirt")
        try:
            # The admin socket is created after the other one, in the daemon's own /run.
            until(
                lambda: (
                    Path(f"/proc/{daemon.pid}/comm").read_text().strip() == name
                    and (directory / f"{name}-admin-sock").exists()
                ),
                what="the daemon listens",
            )
            with closing(HelperDaemon(name, directory)) as helper:
                asyncio.run(check_all(daemon, helper))
        finally:
            daemon.kill()
