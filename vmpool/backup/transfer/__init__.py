"""Copies a VM's disks to a target.

`copy_vm` (run.py) takes a snapshot, sends the changes through the target's `Writer`, and deletes
old snapshots.
"""
