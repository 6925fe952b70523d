"""API methods for two-factor authentication (TOTP) of local accounts.

The shell answers most of them, because they need the masters' secret store or the registry of
masters.

See docs/design/access-control.md#users.
"""

from dataclasses import dataclass, field
from typing import Final

from pool_master.core.log import subject_events as sev
from pool_master.core.log.events import Event
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.schema.datamodel import (
    BOOL,
    STRING,
    Audit,
    command,
    map_of,
    secret_call,
    set_of,
    shell_call,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.subject import Subject
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import PoolRef, SubjectRef

# The only methods that a user without a second factor may call while the pool requires one.
ENROLMENT_CALLS: Final = frozenset(
    {
        "session.begin_totp_enrolment",
        "session.confirm_totp_enrolment",
        "session.get_must_enrol_totp",
        "session.logout",
    }
)
_ACCOUNT_CHANGED: Final = "the account has changed since the enrolment began: start again"
_ERRORS: Final = ("OPERATION_NOT_ALLOWED", "SESSION_AUTHENTICATION_FAILED")


@call(
    secret_call,
    of="session",
    name="begin_totp_enrolment",
    audit=Audit.SECRET,
    role=Role.READ_ONLY,
    returns=map_of(STRING, STRING),
    errors=_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class BeginTotpEnrolment:
    """vmpool extension: create a TOTP secret for the caller.

    Returns secret, uri and qr_code (a data: URI). The secret takes effect with
    `confirm_totp_enrolment`. A user who is already enrolled appends a code to `password`, as for a
    login.
    """

    password: str = field(repr=False)


@call(
    secret_call,
    of="session",
    name="confirm_totp_enrolment",
    audit=Audit.OWN_EVENT,
    role=Role.READ_ONLY,
    returns=set_of(STRING),
    errors=("HANDLE_INVALID", "INVALID_VALUE", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ConfirmTotpEnrolment:
    """vmpool extension: complete the enrolment with a code from the new secret.

    Returns the recovery codes. The previous secret, the previous recovery codes and the user's
    other sessions become invalid.
    """

    code: str = field(repr=False)


@call(
    secret_call,
    of="session",
    name="disable_totp",
    audit=Audit.OWN_EVENT,
    role=Role.READ_ONLY,
    errors=_ERRORS,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class DisableTotp:
    """vmpool extension: remove the caller's second factor, unless the pool requires it.

    The user's sessions end. `password` has a code appended, as for a login.
    """

    password: str = field(repr=False)


@call(
    shell_call,
    of="subject",
    name="reset_totp",
    role=Role.POOL_ADMIN,
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ResetTotp:
    """vmpool extension: remove a user's second factor and recovery codes.

    The user's sessions end.
    """

    self: SubjectRef


@call(
    shell_call,
    of="pool",
    name="get_password_file_totp",
    role=Role.READ_ONLY,
    returns=map_of(STRING, BOOL),
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetPasswordFileTotp:
    """vmpool extension: return whether each user of the leader's password file has a second factor.

    These users, such as root, are not subjects.
    """

    self: PoolRef


@call(
    shell_call,
    of="pool",
    name="reset_password_file_totp",
    role=Role.POOL_ADMIN,
    errors=("HANDLE_INVALID", "INVALID_VALUE"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ResetPasswordFileTotp:
    """vmpool extension: like `subject.reset_totp`, for a user of the password file such as root."""

    self: PoolRef
    user: str


@call(
    shell_call,
    of="pool",
    has_async=False,  # The answer depends on how the caller logged in, which a task does not record.
    name="set_totp_required",
    role=Role.POOL_ADMIN,
    errors=("HANDLE_INVALID", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SetTotpRequired:
    """vmpool extension: require a second factor for all local accounts except program accounts.

    Users without one lose their sessions, and can then only enrol. API tokens and the users of an
    LDAP directory or identity provider are exempt. So is root, but only in the `vmpool` command and
    the services on a master's machine.
    """

    self: PoolRef
    value: bool


@call(command, of="subject", role=Role.POOL_ADMIN)
def set_is_service_account(self: Subject, value: bool) -> list[Event]:
    """vmpool extension: mark a program account, which is exempt from `pool.totp_required`.

    The account's sessions end. A second factor that it already has stays in effect.
    """
    if value == self.is_service_account:
        return []
    return [sev.SubjectServiceAccountSet(subject=self.ref, is_service_account=value)]


def is_totp_required(pool: Pool) -> bool:
    """Return whether the pool requires a second factor.

    The result is False on a master that has not read the event log, and so has no pool record.
    """
    return bool(pool.pools) and pool.record.totp_required


def file_enrolment(pool: Pool, user: str) -> str:
    """Return the ID of the second factor of a user of the password file, or "" if there is none."""
    return pool.record.file_enrolments.get(user, "") if pool.pools else ""


def enrolments_in_use(pool: Pool) -> set[str]:
    """Return the IDs of all users' second factors."""
    of_subjects = (subject.totp_enrolment for subject in pool.subjects.values())
    return {*of_subjects, *pool.record.file_enrolments.values()}


def is_exempt(subject: Subject) -> bool:
    """Return whether an account is exempt from the requirement of a second factor.

    That applies to program accounts, and to accounts with only the role replicator, which other
    pools use.
    """
    return subject.is_service_account or subject.roles == (Role.REPLICATOR,)


def decide_enrolment(pool: Pool, before: Subject, enrolment: str) -> list[Event]:
    """Return the events that complete a TOTP enrolment.

    `before` is the subject's record from when the enrolment began. `enrolment` identifies the new
    secret, and becomes the subject's `totp_enrolment`.

    Raises:
        OperationNotAllowed: the password or second factor has changed since then.
        HandleInvalid: the subject no longer exists.
    """
    subject = lookup_record(pool.subjects, "subject", before.ref)
    if (subject.credential, subject.totp_enrolment) != (before.credential, before.totp_enrolment):
        raise OperationNotAllowed(_ACCOUNT_CHANGED)
    return [sev.SubjectTotpEnrolled(subject=subject.ref, enrolment=enrolment)]


def decide_file_enrolment(pool: Pool, user: str, *, before: str, enrolment: str) -> list[Event]:
    """Return the events that complete the TOTP enrolment of a user of the password file.

    Raises:
        OperationNotAllowed: the user's second factor is no longer the one with the ID `before`.
    """
    if file_enrolment(pool, user) != before:
        raise OperationNotAllowed(_ACCOUNT_CHANGED)
    return [sev.PasswordFileTotpEnrolled(user=user, enrolment=enrolment)]


def decide_file_reset(pool: Pool, user: str) -> list[Event]:
    """Return the events that remove the second factor, if any, of a user of the password file."""
    return [sev.PasswordFileTotpReset(user=user)] if file_enrolment(pool, user) else []


def decide_reset(pool: Pool, ref: SubjectRef) -> list[Event]:
    """Return the events that remove a user's second factor.

    The result is empty if the user has none.

    Raises:
        HandleInvalid: the subject does not exist.
    """
    subject = lookup_record(pool.subjects, "subject", ref)
    return [sev.SubjectTotpReset(subject=ref)] if subject.totp_enrolment else []


def decide_policy(pool: Pool, request: SetTotpRequired) -> list[Event]:
    """Return the events that change whether the pool requires a second factor.

    The result is empty if the pool already has the requested setting.

    Raises:
        HandleInvalid: `request.self` is not the pool.
    """
    record = lookup_record(pool.pools, "pool", request.self)
    is_same = record.totp_required == request.value
    return [] if is_same else [sev.TotpPolicySet(is_required=request.value)]
