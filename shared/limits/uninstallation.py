"""The limit of one call of VM.uninstall, which the pool and its clients share.

See docs/design/api.md#whole-vms-in-one-call.
"""

from typing import Final

# The maximum number of VMs, snapshots and disks that one call deletes. The call's events must fit
# into one log record, and the leader renews no lease while it computes them. One VM or snapshot
# with its disks never exceeds this limit. If a VM and its snapshots do, clients delete some of the
# snapshots first.
UNINSTALLED_OBJECTS_MAX: Final = 500
