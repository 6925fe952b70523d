"""Disks in LVM volume groups, on local disks or on a shared LUN.

See docs/design/storage.md#lvm.
"""
