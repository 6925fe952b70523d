"""Planted bugs in the installation and uninstallation of VMs (I53, I55)."""

from typing import Any

import pytest

from pool_master.core.vm.interrupted_transfers import new_objects
from pool_master.shell.transfers import installation

Patch = pytest.MonkeyPatch


def forgets_the_disks_of_an_installation(patch: Patch) -> None:
    patch.setattr(installation, "new_objects", lambda _events: ())


def cleans_up_the_image_of_an_installation(patch: Patch) -> None:
    def with_sources(events: Any) -> Any:
        disks = (disk for event in events for disk in getattr(event, "new_disks", ()))
        return (*new_objects(events), *(disk.source for disk in disks))

    patch.setattr(installation, "new_objects", with_sources)
