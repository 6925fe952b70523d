"""The data of patch runs: what a machine reports about its packages, and the steps that it takes.

See docs/design/installation.md#patches.
"""

import re
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

# These limits keep a report within one request of the membership protocol.
UPDATES_MAX: Final = 300
OUTDATED_VMS_MAX: Final = 250
REASONS_MAX: Final = 10
NAME_CHARACTERS_MAX: Final = 100
PROBLEM_CHARACTERS_MAX: Final = 1_000
REBOOT_TIMEOUT_S_DEFAULT: Final = 1_200
# Packages that take effect only at a boot. Any other package can still request a reboot.
_NEEDS_REBOOT: Final = re.compile(r"linux-image-.*|.*-microcode|dbus")

_Name = Annotated[str, Meta(max_length=NAME_CHARACTERS_MAX)]
_Text = Annotated[str, Meta(max_length=PROBLEM_CHARACTERS_MAX)]


class PatchStep(StrEnum):
    """What the pool requests of a machine. A request has nothing else that affects apt."""

    CHECK = "patch-check"
    DOWNLOAD = "patch-download"
    DOWNLOAD_SECURITY = "patch-download-security"
    INSTALL = "patch-install"
    INSTALL_SECURITY = "patch-install-security"
    # Only for a machine without a host.
    REBOOT = "patch-reboot"


SECURITY_STEPS: Final = (PatchStep.DOWNLOAD_SECURITY, PatchStep.INSTALL_SECURITY)
INSTALL_STEPS: Final = (PatchStep.INSTALL, PatchStep.INSTALL_SECURITY)
# The steps that restart nothing, so that no later job has to wait for them.
HARMLESS_STEPS: Final = (PatchStep.CHECK, PatchStep.DOWNLOAD, PatchStep.DOWNLOAD_SECURITY)


class PatchGuests(StrEnum):
    """What happens to the guests of a host that must reboot, unless all of them can migrate.

    With MIGRATE, the run stops. MOVE also copies their local disks. DEFAULT occurs only in calls,
    and selects the pool's settings.
    """

    DEFAULT = "default"
    MIGRATE = "migrate"
    MOVE = "move"
    SUSPEND = "suspend"
    SHUTDOWN = "shutdown"


class PackageUpdate(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A package of which apt offers a newer version.

    Attributes:
        installed: The current version, or "" for a new dependency.
        is_kept_back: A run does not install it, because it is held or another package would have
            to be removed.
    """

    package: _Name
    installed: _Name = ""
    available: _Name
    is_security: bool = False
    is_kept_back: bool = False

    @property
    def needs_reboot(self) -> bool:
        """Whether the update is known to take effect only after a reboot."""
        return _NEEDS_REBOOT.fullmatch(self.package.partition(":")[0]) is not None


class PatchResponse(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A machine's response to its last request.

    Attributes:
        request: The request's sequence number.
        run: The ID of the run or check that has made the request.
        step: The requested `PatchStep`.
        problem: Why the step has failed, or why an installation would; otherwise "".
    """

    request: Annotated[int, Meta(ge=0, le=2**31)] = 0
    run: _Name = ""
    step: _Name = ""
    problem: _Text = ""


class PackageReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a machine's packages.

    Attributes:
        updates: The first UPDATES_MAX updates, with security updates first.
        omitted: The number of further updates.
        reboot_reasons: Empty if no reboot is outstanding.
        outdated_vms: The UUIDs of the guests whose QEMU has been replaced since their start.
        disabled: Why the pool may not patch the machine, or "".
    """

    boot_id: _Name = ""
    updates: Annotated[tuple[PackageUpdate, ...], Meta(max_length=UPDATES_MAX)] = ()
    omitted: Annotated[int, Meta(ge=0, le=2**31)] = 0
    reboot_reasons: Annotated[tuple[_Text, ...], Meta(max_length=REASONS_MAX)] = ()
    outdated_vms: Annotated[tuple[_Name, ...], Meta(max_length=OUTDATED_VMS_MAX)] = ()
    disabled: _Text = ""
    response: PatchResponse = PatchResponse()

    def installable(self, *, is_security_only: bool) -> list[PackageUpdate]:
        """Return the updates that a run would install."""
        wanted = (x for x in self.updates if x.is_security or not is_security_only)
        return [x for x in wanted if not x.is_kept_back]
