"""Planted bugs in the installation of VMs (I55)."""

import pytest

from pool_master.shell.transfers import installation

Patch = pytest.MonkeyPatch


def forgets_the_disks_of_an_installation(patch: Patch) -> None:
    patch.setattr(installation, "new_objects", lambda _events: ())
