"""The errors of the backup and disaster recovery engines.

Each class derives from the client error of the same category, so a caller handles an error of an
engine and an error of an API call in one place. The engines also let the errors of the client
library propagate: `ApiError`, `Unreachable`, `Interrupted`, and `OperationError` for local I/O
errors.
"""

from vmpool.client.errors import NotFound, OperationError, UsageError


class BackupError(OperationError):
    """A backup cannot be created, read, restored, verified or deleted."""


class TargetBusy(BackupError):
    """Another process holds a conflicting lock on the backup target."""


class BackupNotFound(NotFound):
    """The requested backup or backup store does not exist, or the VM's name is ambiguous."""


class SiteError(OperationError):
    """A replication, failover or switchover between two sites cannot proceed."""


class SiteObjectNotFound(NotFound):
    """The pool has no account for the other site, or no complete replica of the VM."""


class InvalidSetting(UsageError):
    """A target name or boot test pattern is invalid, or the restic password is missing."""
