"""The limit of one call of VM.uninstall, which the pool and its clients share (ADR 148)."""

from typing import Final

# The VMs, snapshots and disks that one call deletes. The call must fit into one record of the event
# log, and leases wait while it is decided. A VM or snapshot with the most disks fits by itself, so
# clients delete the snapshots of a larger VM first.
UNINSTALLED_OBJECTS_MAX: Final = 500
