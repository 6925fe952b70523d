"""Assertions about the disks of a pool that several tests share."""

from collections.abc import Mapping
from typing import Any


def assert_same_disks(xenapi: Any, before: Mapping[str, Mapping[str, Any]]) -> None:
    """Assert that no VDI was added and no disk was lost since `VDI.get_all_records` gave `before`.

    The pool merges hidden images and deletes working snapshots and memory images in the background,
    also those of earlier tests, and `VM.uninstall` returns before its disks are deleted. These VDIs
    may therefore have disappeared.
    """
    after = {*xenapi.VDI.get_all()}
    disks = {
        ref
        for ref, vdi in before.items()
        if vdi["managed"] and not vdi["is_a_snapshot"] and vdi["type"] != "suspend"
        if "destroy" not in vdi["current_operations"].values()
    }
    assert after - before.keys() == set(), "new VDIs remain"
    assert disks - after == set(), "disks were deleted"
