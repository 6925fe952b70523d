"""The reason for a failed NFS mount does not depend on the wording of mount's message."""

from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.storage import shares
from shared.limits.names import Share
from shared.xenapi.errors import SrBackendFailure
from tests.support.fake_programs import fake_program

# Recorded with util-linux 2.38 (Debian 12) and 2.41 (Debian 13). The last two messages are their
# reports of one error, an option that the kernel rejects.
MESSAGES: Final = {
    "no NFS in the kernel": "mount: /mnt: unknown filesystem type 'nfs'.",
    "Debian 12": "mount: /mnt: wrong fs type, bad option, bad superblock on x, missing codepage or "
    "helper program, or other error.",
    "Debian 13": "mount: /mnt: fsconfig() failed: tmpfs: Unknown parameter 'nonsense'.",
}
ADVICE: Final = "       dmesg(1) may have more information after failed mount system call."


@pytest.mark.parametrize("has_helper", [False, True])
@pytest.mark.parametrize("message", MESSAGES.values(), ids=MESSAGES)
def test_nfs_common_is_reported_as_missing_exactly_if_its_mount_helper_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, message: str, *, has_helper: bool
) -> None:
    fake_program(tmp_path / "mount", f'echo "{message}\n{ADVICE}" >&2; exit 32', monkeypatch)
    monkeypatch.setattr(shares, "MOUNT_HELPER", tmp_path / "mount.nfs")
    if has_helper:
        (tmp_path / "mount.nfs").touch()

    with pytest.raises(SrBackendFailure) as raised:
        shares.mount(Share("nas:/vms"), tmp_path / "vms", "ro")

    reason = message if has_helper else "the package nfs-common is missing"
    assert raised.value.parameters[-1] == f"nas:/vms cannot be mounted: {reason}"
