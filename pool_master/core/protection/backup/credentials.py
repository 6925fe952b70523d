"""API methods for the credentials of backup targets, which never enter the event log."""

from dataclasses import dataclass

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, Audit, map_of, secret_call
from shared.xenapi.enums import Role


@call(
    secret_call,
    of="pool",
    name="set_backup_secrets",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_OPERATOR,
    errors=("CONCURRENT_CHANGE", "INVALID_VALUE", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SetBackupSecrets:
    """vmpool extension: set the credentials for a schedule's S3 target.

    The keys are AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and RESTIC_PASSWORD, which encrypts the
    backups. Omitted keys keep their values, and an empty map removes all keys. Masters store the
    credentials outside the event log. other_config:backup-secrets lists the schedules that have
    credentials. `changes` and `expected` follow, as by pool.apply_changes. If they are invalid,
    the credentials are not stored.
    """

    name: str
    value: dict[str, str]
    changes: tuple[str, ...] = ()
    expected: tuple[str, ...] = ()


@call(
    secret_call,
    of="pool",
    name="get_backup_secrets",
    audit=Audit.SECRET,
    role=Role.POOL_ADMIN,
    returns=map_of(STRING, STRING),
    errors=("OPERATION_NOT_ALLOWED",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetBackupSecrets:
    """vmpool extension: return the credentials of a schedule's target, for the backup job.

    `target` is the location for which they are needed, by default the schedule's current target.
    """

    name: str
    target: str = ""
