"""Disks in LVM volume groups, on local disks or on a shared LUN (ADR 93)."""
