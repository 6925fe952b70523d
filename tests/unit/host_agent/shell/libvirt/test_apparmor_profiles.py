"""The changes to a guest's AppArmor profile. tests/contract/storage has tests with the kernel."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest
from hypothesis import given, strategies

from host_agent.core.domains.apparmor_rules import job_targets, read_only_images, with_write_access
from host_agent.shell.libvirt import apparmor
from host_agent.shell.libvirt.disk_jobs import run_job
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.hypervisor import MergeDisk
from shared.images.control import CommandControl
from shared.xenapi.errors import SrBackendFailure
from tests.support.cleanups import next_report

UUID: Final = "0b5f3c1e-0000-4000-8000-000000000001"
LABEL: Final = "<seclabel type='dynamic' model='apparmor'><label>libvirt</label></seclabel>"
DISK: Final = """<disk><source file='/sr/active'/><backingStore><source file='/sr/base'/>
<backingStore><source file='/sr/template'/><backingStore/></backingStore></backingStore>
<mirror><source file='/sr/mirror'/></mirror><target dev='vda'/></disk>"""


@dataclass
class Domain:
    label: str = LABEL
    disk: str = DISK
    type: str = "kvm"

    def UUIDString(self) -> str:
        return UUID

    def XMLDesc(self, _flags: int) -> str:
        return f"<domain type='{self.type}'><devices>{self.disk}</devices>{self.label}</domain>"

    def blockJobInfo(self, _device: str, _flags: int) -> dict[str, int]:
        return {}


@pytest.fixture(params=["#include", "#include if exists"], ids=["libvirt 9", "libvirt 11"])
def profile(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Path:
    monkeypatch.setattr(apparmor, "PROFILE_DIRECTORY", tmp_path)
    monkeypatch.setattr(apparmor, "_PARSER", "true")
    path = tmp_path / f"libvirt-{UUID}"
    path.write_text(f"profile p {{\n  {request.param} <libvirt/{path.name}.files>\n\n}}\n")
    path.with_suffix(".files").write_text('  "/sr/active" rwk,\n  deny "/sr/base" w,\n')
    return path


def test_a_commit_lifts_only_the_deny_rules_of_its_images(profile: Path) -> None:
    apparmor.allow_commit(Domain(), ["/sr/base"])
    rules = [line.strip() for line in profile.read_text().splitlines() if "w" in line]
    assert rules == ['"/sr/active" rwk,', 'deny "/sr/template" w,', '"/sr/base" rwk,']


@pytest.mark.parametrize(("kind", "rules"), [("kvm", 1), ("qemu", 0)])
def test_a_kvm_guest_may_use_vhost_for_its_first_nic(profile: Path, kind: str, rules: int) -> None:
    for _ in range(2):
        apparmor.allow_new_nic(Domain(type=kind))
    assert profile.with_suffix(".files").read_text().count('"/dev/vhost-net" rw,') == rules


def test_the_original_profile_is_restored_after_the_last_job(profile: Path) -> None:
    original, files = profile.read_text(), sorted(profile.parent.iterdir())
    apparmor.allow_copy(Domain(), ["/sr/mirror"])
    apparmor.allow_commit(Domain(), ["/sr/base"])

    apparmor.revoke_job_rules(Domain(), keep=job_targets(Domain().XMLDesc(0)))
    assert profile.read_text() == original.replace("}", '  "/sr/mirror" rwk,\n}')

    apparmor.revoke_job_rules(Domain(), keep=[])
    assert (profile.read_text(), sorted(profile.parent.iterdir())) == (original, files)


def test_a_guest_keeps_access_to_the_mirror_that_it_has_switched_to(profile: Path) -> None:
    profile.with_suffix(".files").write_text('  "/sr/former" rwk,\n')
    apparmor.allow_copy(Domain(), ["/sr/active"])
    apparmor.revoke_job_rules(Domain(), keep=[])
    assert '"/sr/active" rwk,' in profile.with_suffix(".files").read_text()


def test_a_revocation_that_was_not_loaded_stays_due(
    profile: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = sorted(profile.parent.iterdir())
    apparmor.allow_commit(Domain(), ["/sr/base"])
    monkeypatch.setattr(apparmor, "_PARSER", "false")
    with pytest.raises(SrBackendFailure):
        apparmor.revoke_job_rules(Domain(), keep=[])
    assert apparmor.has_job_rules(UUID)

    apparmor.discard_job_rules(UUID)
    assert sorted(profile.parent.iterdir()) == files


def test_rules_that_a_full_disk_has_truncated_are_not_copied(profile: Path) -> None:
    profile.with_suffix(".files").write_text("")
    with pytest.raises(SrBackendFailure):
        apparmor.allow_commit(Domain(), ["/sr/base"])
    assert not apparmor.has_job_rules(UUID)


def test_a_rule_names_the_device_behind_a_volumes_link(profile: Path) -> None:
    (volume := profile.with_name("volume")).symlink_to("/dev/dm-7")
    apparmor.allow_copy(Domain(), [str(volume), "rbd-pool/image"])
    assert re.findall('"(.*)"', profile.read_text()) == ["/dev/dm-7"]


@pytest.mark.usefixtures("profile")
def test_the_profile_of_an_unconfined_guest_is_not_changed() -> None:
    apparmor.allow_commit(Domain(label=""), ["/sr/base"])
    assert not apparmor.has_job_rules(UUID)


def test_an_image_that_is_also_a_writable_disk_stays_writable() -> None:
    disks = (f"<disk><source file='/sr/{x}'/><readonly/></disk>" for x in ("active", "cd"))
    assert read_only_images(DISK, *disks) == ["/sr/cd", "/sr/base", "/sr/template"]


@given(strategies.text('a /,@"\\\n*?[]{}^#'))
def test_a_path_cannot_add_a_rule_or_a_pattern(path: str) -> None:
    text = with_write_access("{\n}", [path])
    assert re.fullmatch(r'\{\n  "([a /,@#]|\\x[0-9a-f]{2})*" rwk,\n\}', text)


def test_the_device_of_a_former_backing_volume_can_become_an_overlay(profile: Path) -> None:
    domain = Domain(disk=DISK.replace("/sr/base", "/dev/dm-51"))
    former, current = (f'  "/dev/dm-{n}" rwk,\n  deny "/dev/dm-{n}" w,\n' for n in (5, 51))
    (generated := profile.with_suffix(".files")).write_text(former + current)
    apparmor.allow_copy(domain, ["/sr/active"])
    apparmor.revoke_job_rules(domain, keep=[])
    assert generated.read_text().startswith(current)


@pytest.mark.usefixtures("profile")
async def test_a_finished_merge_succeeds_while_its_revocation_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def call(step: Callable[[Domain], object]) -> object:
        return await asyncio.to_thread(step, Domain(disk=re.sub("<mirror>.*</mirror>", "", DISK)))

    cleanups = Cleanups()
    await asyncio.to_thread(apparmor.allow_commit, Domain(), ["/sr/base"])
    monkeypatch.setattr(apparmor, "_PARSER", "false")
    job = MergeDisk(device="vda", top="merged", base="base", is_pull=False)
    control = CommandControl(lambda _: None, lambda: False)
    await run_job(job, control, vm_uuid=UUID, call=call, lock=asyncio.Lock(), cleanups=cleanups)

    monkeypatch.setattr(apparmor, "_PARSER", "true")
    assert await next_report(cleanups) == ("revoke_access", False)
    assert not await asyncio.to_thread(apparmor.has_job_rules, UUID)
