"""Names of API methods and tasks that the master and its clients share."""

from typing import Final

APPLY_CHANGES: Final = "pool.apply_changes"
# In a change, "$0" stands for the reference of the object that the first change has created.
RESULT_PREFIX: Final = "$"
# The name of the task in which one host removes a network that is being deleted.
DISCONNECT_LABEL: Final = "PIF.destroy"
