"""The agent resumes only the guests that it has paused itself (I1)."""

from pathlib import Path
from unittest.mock import Mock

import libvirt

from host_agent.shell.libvirt.disk_errors import disk_error, pause_and_mark
from host_agent.shell.qemu.pid_files import pid_link, run_directory
from tests.support.facts import VM_UUID

# libvirt gives this state to a guest that has migrated in, and that only the pool may resume.
PAUSED = (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_USER)


def test_a_pause_for_space_does_not_apply_to_a_guest_that_has_migrated_away_and_back(
    tmp_path: Path,
) -> None:
    uri = f"qemu:///embed?root={tmp_path}"
    run_directory(uri).mkdir(parents=True)
    domain = Mock(UUIDString=lambda: VM_UUID, state=lambda: (libvirt.VIR_DOMAIN_RUNNING, 0))
    for pid in ("100", "200"):
        pid_link(run_directory(uri), VM_UUID).write_text(pid)
        assert disk_error(uri, domain, *PAUSED) == ""
        pause_and_mark(uri, domain)
        assert disk_error(uri, domain, *PAUSED) == "the host's system disk is full"


def test_the_errors_of_a_guest_that_hangs_are_not_queried() -> None:
    waiting = (libvirt.VIR_DOMAIN_CONTROL_OCCUPIED, 0, 5_000)
    domain = Mock(controlInfo=lambda: waiting, diskErrors=Mock(side_effect=TimeoutError))
    paused = (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_IOERROR)
    assert disk_error("qemu:///system", domain, *paused) == "I/O error"
