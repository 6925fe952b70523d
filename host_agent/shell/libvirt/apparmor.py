"""Keeps a guest's AppArmor profile correct while its disks and NICs change.

Problem: a guest's profile includes a file of rules that libvirt generates. libvirt grants access to
an image by appending write access to its whole backing chain. It revokes access by regenerating the
file from the domain's disks, for example whenever a block job ends or a device is removed. The
regenerated rules omit the targets of running jobs. Before libvirt 12.1, they also deny writes to
backing images, which overrides the grant for a block commit. New rules apply to open files too.

Mechanism: libvirt never rewrites the profile itself, so the rules for a job's targets are added
there. During a commit, the profile has a copy of the generated rules instead of including them, so
that it can omit the deny rules of the commit's images. Meanwhile, libvirt's grants have no effect.
The original profile is kept beside the modified one, and is restored when the jobs have ended.

Safety: the profile is always enforced, and each added rule names one image. Writes to all other
backing images are denied. The state is in the files, so it survives a restart of the agent.

The functions do nothing for a domain without such a profile. They raise SrBackendFailure if the
profile cannot be changed. Calls for one domain must not overlap.

The original profile is `libvirt-UUID.vmpool-original`, and an administrator's changes to the
modified one are lost. The agent also appends to the generated file: deny rules after a live
snapshot and before a hot-plug, the new disk after a switch to a mirror, and `/dev/vhost-net` before
a first virtio NIC. It removes the rules of old volumes, whose device numbers are reused. libvirt 9
keeps the rule of an unused mirror for a while, but the device cgroup still denies it. libvirt can
grant nothing during a commit, so a hot-plug, a CD change or a dump aborts it.

See docs/design/storage.md#apparmor.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from host_agent.core.domains.apparmor_rules import (
    VHOST_NET_RULE,
    has_generated_profile,
    is_kvm_domain,
    missing_rules,
    read_only_images,
    with_generated_rules,
    with_write_access,
    without_former_volumes,
    writable_images,
)
from shared.process.files import write_atomically
from shared.process.programs import run_for_error
from shared.xenapi.errors import SrBackendFailure

PROFILE_DIRECTORY: Final = Path("/etc/apparmor.d/libvirt")
_GENERATED_SUFFIX: Final = ".files"
_ORIGINAL_SUFFIX: Final = ".vmpool-original"
_PARSER: Final = "/sbin/apparmor_parser"
_LOAD_TIMEOUT_S: Final = 30.0
_LOAD_ATTEMPTS_MAX: Final = 5


def allow_copy(domain: Any, targets: Iterable[str]) -> None:
    """Allow writes to the targets of a mirror or backup job. libvirt loads the rules at its start."""
    if has_generated_profile(domain.XMLDesc(0)):
        with _changing_profile(domain.UUIDString()) as profile:
            _modify(profile, with_write_access(_read(profile), _resolve(targets)))


def allow_commit(domain: Any, images: Iterable[str]) -> None:
    """Allow writes to the images that a commit changes. libvirt loads the rules at its start."""
    if has_generated_profile(xml := domain.XMLDesc(0)):
        with _changing_profile(domain.UUIDString()) as profile:
            text = with_generated_rules(_read(profile), _complete_rules(profile, xml))
            _modify(profile, with_write_access(text, _resolve(images)))


def protect_new_disk(domain: Any, definition: str) -> None:
    """Deny writes to the read-only images in a disk's XML, before libvirt attaches the disk."""
    if has_generated_profile(xml := domain.XMLDesc(0)):
        with _changing_profile(domain.UUIDString()) as profile:
            _complete_rules(profile, xml, definition)


def allow_new_nic(domain: Any) -> None:
    """Allow the use of vhost-net, before libvirt attaches a virtio NIC.

    libvirt generates this rule only for a KVM domain that already has such a NIC.
    """
    xml = domain.XMLDesc(0)
    if has_generated_profile(xml) and is_kvm_domain(xml):
        with _changing_profile(domain.UUIDString()) as profile:
            if VHOST_NET_RULE not in _read_generated(profile):
                _append_generated(profile, VHOST_NET_RULE)
                _load(profile)


def protect_backing_images(domain: Any) -> None:
    """Deny writes to all backing images immediately. libvirt does not do so after a snapshot."""
    if has_generated_profile(xml := domain.XMLDesc(0)):
        with _changing_profile(domain.UUIDString()) as profile:
            _complete_rules(profile, xml)
            _load(profile)


def has_job_rules(vm_uuid: str) -> bool:
    """Return whether the VM's profile is modified for a block job, which may have ended."""
    return os.path.exists(_profile(vm_uuid).with_suffix(_ORIGINAL_SUFFIX))


def revoke_job_rules(domain: Any, *, keep: Iterable[str]) -> None:
    """Remove the job rules of a running guest immediately, except those for the targets `keep`.

    The profile must have job rules, and no commit may be running.
    """
    with _changing_profile(domain.UUIDString()) as profile:
        # libvirt 9 does not regenerate its rules after a switch to a mirror.
        _complete_rules(profile, domain.XMLDesc(0))
        original = profile.with_suffix(_ORIGINAL_SUFFIX)
        if targets := _resolve(keep):
            _modify(profile, with_write_access(_read(original), targets))
        else:
            _restore(profile)
        _load(profile)
        if not targets:
            original.unlink()  # Last, so that a failed attempt is repeated.


def discard_job_rules(vm_uuid: str) -> None:
    """Restore the original profile of a VM that has no QEMU process on this host."""
    if has_job_rules(vm_uuid):
        with _changing_profile(vm_uuid) as profile:
            _restore(profile)
            profile.with_suffix(_ORIGINAL_SUFFIX).unlink()


def _profile(vm_uuid: str) -> Path:
    return PROFILE_DIRECTORY / f"libvirt-{vm_uuid}"


@contextmanager
def _changing_profile(vm_uuid: str) -> Iterator[Path]:
    profile = _profile(vm_uuid)
    try:
        yield profile
    except OSError as error:
        why = f"the AppArmor profile {profile} cannot be updated: {error}"
        raise SrBackendFailure("", "", why) from error


def _resolve(sources: Iterable[str]) -> list[str]:
    """Return the real paths of the files and devices among these disk sources."""
    return [os.path.realpath(source) for source in sources if source.startswith("/")]


def _read(file: Path) -> str:
    return os.fsdecode(file.read_bytes())


def _modify(profile: Path, text: str) -> None:
    with suppress(FileExistsError):
        os.link(profile, profile.with_suffix(_ORIGINAL_SUFFIX))
    write_atomically(profile, os.fsencode(text))


def _restore(profile: Path) -> None:
    """Replace the profile with a link to the original, which also works on a full disk."""
    link = profile.with_name(f".{profile.name}.restored")
    with suppress(FileExistsError):
        os.link(profile.with_suffix(_ORIGINAL_SUFFIX), link)
    link.replace(profile)
    link.unlink(missing_ok=True)  # A rename does nothing if both names refer to one file.
    profile.touch()  # The parser would prefer a newer entry of its cache.


def _complete_rules(profile: Path, *definitions: str) -> str:
    """Append the rules that libvirt's generated file lacks for these disks, and return all rules.

    libvirt drops them at its next regeneration, together with the grants that they override. The
    rules of former backing volumes are removed.
    """
    writable = _resolve(writable_images(*definitions))
    read_only = _resolve(read_only_images(*definitions))
    rules = _read_generated(profile)
    if (current := without_former_volumes(rules, read_only=read_only)) != rules:
        write_atomically(profile.with_suffix(_GENERATED_SUFFIX), os.fsencode(current))
        rules = current
    if missing := missing_rules(rules, writable=writable, read_only=read_only):
        _append_generated(profile, missing)
    return rules + missing


def _read_generated(profile: Path) -> str:
    generated = profile.with_suffix(_GENERATED_SUFFIX)
    rules = _read(generated)
    if not rules.endswith("\n"):
        raise OSError(f"libvirt has not finished writing {generated}")
    return rules


def _append_generated(profile: Path, rules: str) -> None:
    generated, data = profile.with_suffix(_GENERATED_SUFFIX), os.fsencode(rules)
    with generated.open("ab", buffering=0) as file:
        if (written := file.write(data)) < len(data):
            file.truncate(file.tell() - written)  # A partial rule would be a syntax error.
            raise OSError(f"there is no space for {generated}")


def _load(profile: Path) -> None:
    """Load the profile into the kernel, again if libvirt has changed its rules in the meantime."""
    generated = profile.with_suffix(_GENERATED_SUFFIX)
    for _ in range(_LOAD_ATTEMPTS_MAX):
        before = generated.stat()
        if not before.st_size:  # The guest would lose access to its disks.
            raise OSError(f"libvirt has not finished writing {generated}")
        argv = (_PARSER, "--replace", "--skip-cache", profile)
        error = run_for_error(argv, timeout_s=_LOAD_TIMEOUT_S)
        if generated.stat().st_mtime_ns != before.st_mtime_ns:
            continue
        if error:
            raise OSError(error)
        return
    raise OSError(f"libvirt keeps changing {generated}")
