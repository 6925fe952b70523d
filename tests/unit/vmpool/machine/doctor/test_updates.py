"""A machine's pending package updates, and its reasons for a reboot."""

from pathlib import Path

import pytest

from shared.protocol.requests.diagnostics import PendingUpdate
from tests.support.fake_programs import fake_program
from vmpool.machine.doctor.updates import package_status, reboot_reasons

LISTING = """Listing...
bash/oldstable 5.2.15-2+b13 amd64 [upgradable from: 5.2.15-2+b8]
libxml2/oldstable,oldstable-security 2.9.14-u5 amd64 [upgradable from: 2.9.14-u1]
"""
FUTURE_S = 2**32


def create(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("dbus\ndbus\n")


def test_security_updates_come_first_and_the_age_of_the_lists_is_known(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_program(tmp_path / "apt", f"echo '{LISTING}'", monkeypatch)
    status = package_status(tmp_path)
    assert status.updates == (
        PendingUpdate(
            package="libxml2", installed="2.9.14-u1", available="2.9.14-u5", is_security=True
        ),
        PendingUpdate(package="bash", installed="5.2.15-2+b8", available="5.2.15-2+b13"),
    )
    assert (status.lists_downloaded_s, status.reboot_reasons) == (0, ())
    create(tmp_path, "var/lib/apt/lists/deb.debian.org_debian_dists_bookworm_InRelease")
    assert package_status(tmp_path).lists_downloaded_s > 0


def test_a_failure_of_apt_is_reported_with_the_need_for_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_program(tmp_path / "apt", "echo 'E: Malformed entry' >&2; exit 100", monkeypatch)
    create(tmp_path, "run/reboot-required", "run/reboot-required.pkgs")
    status = package_status(tmp_path)
    assert status.error == "apt failed: E: Malformed entry"
    assert status.reboot_reasons == ("the update of dbus requires a reboot",)


def test_microcode_that_was_installed_after_the_boot_requires_a_reboot(tmp_path: Path) -> None:
    create(tmp_path, "var/lib/dpkg/info/intel-microcode.list", "var/lib/dpkg/info/bash.list")
    assert [*reboot_reasons(tmp_path, "6.1", 1)] == [
        "intel-microcode was updated after the last boot"
    ]
    assert not any(reboot_reasons(tmp_path, "6.1", FUTURE_S))


@pytest.mark.parametrize(
    ("running", "others", "booted_s", "is_required"),
    [
        ("6.1.0-9-amd64", ["6.1.0-10-amd64"], FUTURE_S, True),
        ("6.1.0-10-amd64", ["6.1.0-9-amd64", "6.1.0-11-cloud-amd64"], FUTURE_S, False),
        ("6.1.0-10-amd64", ["6.12.43+deb13-amd64"], FUTURE_S, True),
        ("6.12.74+deb13-amd64", ["6.12.74+deb13+1-amd64"], FUTURE_S, True),
        ("6.12.90+deb13.1-amd64", ["6.12.90+deb13-amd64"], FUTURE_S, False),
        ("6.1.0-10-amd64", [], 1, True),
    ],
)
def test_a_new_kernel_requires_a_reboot_even_without_the_flag_file(
    tmp_path: Path, running: str, others: list[str], booted_s: int, *, is_required: bool
) -> None:
    create(tmp_path, *(f"boot/vmlinuz-{release}" for release in (running, *others)))
    assert any(reboot_reasons(tmp_path, running, booted_s)) == is_required
