"""House rule: files are replaced with the helpers of shared/process/files.py, which flush them."""

import re
from typing import Final

import pytest

from tests.source_files import PRODUCT, name_of, python_files

# `replace` with a single argument is the method of Path, not that of str.
UNFLUSHED_WRITE: Final = re.compile(
    r"\.write_(?:text|bytes)\b|\.rename\(|\bos\.replace\(|\bshutil\.(?:copy2?|copyfile|move)\("
    r"|(?<!files)\.replace\([\w.]+(?: / \w+)?\)"
)
AGENT: Final = "host_agent/shell/"
# The modules that write or rename files directly, by reason.
EXEMPT: Final = {
    "calls fsync directly, or its caller does": (
        f"{AGENT}libvirt/adoption.py",
        f"{AGENT}storage/label_files.py",
        "shared/process/files.py",
        "vmpool/backup/store/checksums.py",
        "vmpool/backup/store/directory.py",
        "vmpool/backup/store/prune.py",
        "vmpool/machine/log_store/system_disk.py",
        "vmpool/machine/system/install.py",
    ),
    "writes only to the temporary files of a sandbox": ("vmpool/importing/guest_converter.py",),
    "writes to /proc or /sys": (
        f"{AGENT}drift/network_checks.py",
        f"{AGENT}host_console/program.py",
        f"{AGENT}networks/conntrack.py",
        f"{AGENT}networks/enforcement.py",
        f"{AGENT}streams/packing.py",
        "shared/process/priority.py",
        "shared/process/stuck_exit.py",
        "shared/untrusted/sandbox.py",
    ),
    "writes files that are not needed after a reboot": (
        f"{AGENT}incoming_migration/foreign.py",
        f"{AGENT}lease/watchdog_state.py",
        f"{AGENT}libvirt/apparmor.py",
        f"{AGENT}libvirt/settings.py",
        f"{AGENT}luns/iscsi.py",
        "shared/hardware/accelerator.py",
        f"{AGENT}qemu/firmware.py",
        "pool_master/shell/server/server.py",
        "shared/process/periodic_jobs.py",
        "vmpool/backup/targets/bucket.py",
        "vmpool/cli/up/options.py",
        "vmpool/machine/jobs/repository.py",
    ),
    "writes files that its command can install again": ("vmpool/provider/installation.py",),
    "writes pictures of a simulation": ("vmpool/cli/sim/results.py", "vmpool/cli/sim/scenario.py"),
}


def test_files_are_replaced_durably() -> None:
    found = {
        name_of(path)
        for path in python_files(*PRODUCT)
        if "simulated" not in path.parts and UNFLUSHED_WRITE.search(path.read_text("utf-8"))
    }
    assert found == {name for names in EXEMPT.values() for name in names}


@pytest.mark.parametrize(
    "source", ["key.write_text(seed)", "draft.replace(path)", "draft.rename(directory / name)"]
)
def test_an_unflushed_write_is_found(source: str) -> None:
    assert UNFLUSHED_WRITE.search(source)
