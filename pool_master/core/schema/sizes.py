"""Limits on the size and number of objects that clients create (docs/reference/xenapi.md#limits).

Sizes are in bytes, as encoded in the event log. A class can override the defaults in its
`ClassModel`.

The limits ensure that the largest VM, with the maximum number of devices, fits into every message
that carries it: to the log when it is cloned or reverted, to the host that starts it, and to the
pool to which it migrates (test_size.py). Replay checks no limits, so an object that exceeds a
lowered limit can still be read and made smaller.
"""

from typing import Final

# The size of one string, set or map.
VALUE_BYTES_MAX: Final = 256 * 1024
# The members of one set or map. Large collections are slow to write.
MEMBERS_MAX: Final = 2_000
# The members of one argument, including nested ones, which are converted in one step. A request of
# 1 MiB has room for 21,000 references.
ARGUMENT_MEMBERS_MAX: Final = 25_000
# Names have a lower limit, because they are copied into clones, tasks and alerts.
NAME_BYTES_MAX: Final = 4 * 1024
NAME_FIELDS: Final = ("name_label", "new_name", "label")
# All client-supplied data of one object.
OBJECT_BYTES_MAX: Final = 256 * 1024
# A copy may exceed an object's size limit by this fraction, because it has its own name and
# references to other objects.
COPY_SIZE_TOLERANCE: Final = 1 / 16
# The objects of one class. Classes of which each VM has several objects get the higher limit.
OBJECTS_MAX: Final = 100_000
VM_DEVICE_OBJECTS_MAX: Final = 500_000
# The snapshots of one VM or one disk.
SNAPSHOTS_MAX: Final = 1_000
# The unfinished tasks of one user.
TASKS_MAX: Final = 10_000
# The unfinished tasks that one user has created with task.create. Only the client can finish them.
CLIENT_TASKS_MAX: Final = 1_000
