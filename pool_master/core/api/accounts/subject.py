"""The API class `subject`: users, groups and API tokens (docs/reference/xenapi.md#sessions-and-roles).

The shell answers `set_password`, `create_user`, `create_token` and `create_consumer`, because they
need secrets or randomness, and hashing is slow.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Annotated, Final

from msgspec.structs import replace

from pool_master.core.api.accessors import class_model
from pool_master.core.api.accounts import totp
from pool_master.core.log import subject_events as sev
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.access.roles import ROLE_REFS, highest, role_of
from pool_master.core.rules.access.scopes import assert_roles_allow_scope, validate_scope
from pool_master.core.rules.calls import build_method, call, calls_in
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.schema.datamodel import (
    STRING,
    Audit,
    ClassModel,
    command,
    derived,
    fields_of,
    map_of,
    query,
    record_of,
    ref_to,
    secret_call,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.subject import Subject, SubjectConfig
from shared.protocol.codec import datetime_from_us, datetime_to_us
from shared.settings.definitions import SITE_REPLICA_RETENTION
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    InvalidValue,
    OperationNotAllowed,
    RoleAlreadyExists,
    RoleNotFound,
    SubjectAlreadyExists,
)
from shared.xenapi.refs import RoleRef, SubjectRef, derive, derive_ref

# XenServer's key in other_config: "true" or "false".
IS_GROUP: Final = "subject-is-group"
# Each consumer has an account on every nats-server, which receives its own copy of every event.
CONSUMERS_MAX: Final = 32
# nats-server cannot let a password expire, so a consumer's token is valid until it is revoked.
CONSUMER_VALID_UNTIL: Final = datetime(2999, 12, 31, tzinfo=UTC)


def created_subject(context: Context) -> SubjectRef:
    """Return the reference of the subject that this call creates."""
    return SubjectRef(derive_ref(context.command_id, "subject"))


@call(command, role=Role.POOL_ADMIN, result=created_subject)
def create(
    pool: Pool, context: Context, args: Annotated[SubjectConfig, record_of("subject")]
) -> list[Event]:
    """Create a subject, and return its reference.

    The subject can log in once it has a role and a password.
    """
    if created_subject(context) in pool.subjects:
        return []
    _validate_new_identifier(pool, args.subject_identifier)
    uuid = derive(context.command_id, "subject")
    return [sev.SubjectCreated(subject=created_subject(context), uuid=uuid, config=args)]


def is_group(subject: Subject) -> bool:
    """Return whether a subject is a group of an LDAP directory or identity provider.

    A subject without a credential counts as a group unless other_config:subject-is-group is
    "false". A subject with a credential is never a group.
    """
    return not subject.credential and subject.config.other_config.get(IS_GROUP) != "false"


def find_subject(pool: Pool, identifier: str) -> Subject | None:
    """Return the subject with this identifier, or None."""
    for subject in pool.subjects.values():
        if subject.config.subject_identifier == identifier:
            return subject
    return None


def _validate_new_identifier(pool: Pool, identifier: str) -> None:
    """Raise an error if a subject identifier is blank, unprintable or already in use.

    Raises:
        InvalidValue: the identifier is blank or unprintable.
        SubjectAlreadyExists: the identifier is in use.
    """
    if not identifier.strip() or not identifier.isprintable():
        raise InvalidValue("subject_identifier", identifier)
    if find_subject(pool, identifier) is not None:
        raise SubjectAlreadyExists()


@call(command, role=Role.POOL_ADMIN)
def destroy(self: Subject) -> list[Event]:
    """Destroy a subject and end its sessions. This is also how an API token is revoked."""
    return [sev.SubjectDestroyed(subject=self.ref)]


@call(command, role=Role.POOL_ADMIN, errors=("OPERATION_NOT_ALLOWED",))
def add_to_roles(self: Subject, role: RoleRef) -> list[Event]:
    """Add a role to a subject.

    The subject's sessions end, so that it logs in again with the new role.
    """
    _assert_not_consumer(self)
    added = role_of(role)
    if added in self.roles:
        raise RoleAlreadyExists()
    assert_roles_allow_scope((added,), self.scope)
    return [sev.SubjectRolesSet(subject=self.ref, roles=(*self.roles, added))]


@call(command, role=Role.POOL_ADMIN, errors=("OPERATION_NOT_ALLOWED",))
def remove_from_roles(self: Subject, role: RoleRef) -> list[Event]:
    """Remove a role from a subject, and end its sessions."""
    _assert_not_consumer(self)
    removed = role_of(role)
    if removed not in self.roles:
        raise RoleNotFound()
    left = tuple(held for held in self.roles if held != removed)
    return [sev.SubjectRolesSet(subject=self.ref, roles=left)]


@call(command, role=Role.POOL_ADMIN, errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED"))
def set_scope(pool: Pool, self: Subject, value: tuple[str, ...]) -> list[Event]:
    """vmpool extension: restrict a subject's roles to some VMs, and end its sessions.

    Each entry selects the VMs with a tag (tag:NAME), in or below a folder (folder:/PATH), or in a
    VM group (group:UUID). With an empty list, the roles apply to the whole pool. A scoped subject
    cannot see other VMs, and the VMs that it creates are assigned to the first entry.
    """
    _assert_not_consumer(self)
    scope = validate_scope(pool, value)
    assert_roles_allow_scope(self.roles, scope)
    return [] if scope == self.scope else [sev.SubjectScopeSet(subject=self.ref, scope=scope)]


@call(
    secret_call,
    name="set_password",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_ADMIN,
    errors=("HANDLE_INVALID", "INVALID_VALUE"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SetPassword:
    """vmpool extension: set a user's password, and end the user's sessions."""

    self: SubjectRef
    password: str = field(repr=False)


def decide_set_password(
    pool: Pool, ref: SubjectRef, credential: str, *, is_same: bool = False
) -> list[Event]:
    """Return the events that store `credential` as a user's password hash.

    `is_same` means that `credential` is only a new hash of the unchanged password.

    Raises:
        HandleInvalid: the subject does not exist.
        InvalidValue: the subject is an API token.
    """
    subject = lookup_record(pool.subjects, "subject", ref)
    if subject.is_token:
        raise InvalidValue("self", "an API token, which has no password")
    return [sev.SubjectPasswordSet(subject=ref, credential=credential, is_same=is_same)]


@call(
    secret_call,
    name="create_user",
    audit=Audit.OWN_EVENT,
    returns=ref_to("subject"),
    role=Role.POOL_ADMIN,
    errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED", "ROLE_NOT_FOUND", "SUBJECT_ALREADY_EXISTS"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class CreateUser:
    """vmpool extension: create a user with a password, a role and a scope, and return the subject.

    `scope` has the same form as in `subject.set_scope`.
    """

    subject_identifier: str
    password: str = field(repr=False)
    role: RoleRef
    scope: tuple[str, ...] = ()


def decide_create_user(
    pool: Pool, request: CreateUser, context: Context, credential: str
) -> list[Event]:
    """Return the events that create a user whose password has the hash `credential`."""
    name, ref = request.subject_identifier, created_subject(context)
    config = SubjectConfig(subject_identifier=name, other_config={IS_GROUP: "false"})
    scope, roles = validate_scope(pool, request.scope), (role_of(request.role),)
    assert_roles_allow_scope(roles, scope)
    return [
        *create(pool, context, config),
        sev.SubjectPasswordSet(subject=ref, credential=credential),
        *([sev.SubjectScopeSet(subject=ref, scope=scope)] if scope else []),
        sev.SubjectRolesSet(subject=ref, roles=roles),
    ]


@call(
    secret_call,
    name="create_token",
    audit=Audit.OWN_EVENT,
    returns=STRING,
    role=Role.POOL_ADMIN,
    errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED", "ROLE_NOT_FOUND", "SUBJECT_ALREADY_EXISTS"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class CreateToken:
    """vmpool extension: create and return an API token.

    The token is accepted as a password until `valid_until`. The pool stores only its hash, and
    `subject.destroy` revokes it. `scope` has the same form as in `subject.set_scope`.
    `replica_keep_hours` becomes the subject's other_config:site-replica-keep-hours.
    """

    subject_identifier: str
    role: RoleRef
    valid_until: datetime
    scope: tuple[str, ...] = ()
    replica_keep_hours: str = ""


def decide_create_token(
    pool: Pool, request: CreateToken, context: Context, credential: str
) -> list[Event]:
    """Return the events that create an API token with the hash `credential`.

    Raises:
        XenApiError: the identifier is invalid or in use, the expiry time has passed, or the role or
            scope is invalid.
    """
    _validate_new_identifier(pool, request.subject_identifier)
    if request.valid_until <= context.now:
        raise InvalidValue("valid_until", request.valid_until.isoformat())
    assert_roles_allow_scope((role_of(request.role),), request.scope)
    hours, key = request.replica_keep_hours, SITE_REPLICA_RETENTION.key
    if hours and (problem := SITE_REPLICA_RETENTION.validation_error(hours)):
        raise InvalidValue(key, f"{hours} ({problem})")
    created = sev.SubjectCreated(
        subject=created_subject(context),
        uuid=derive(context.command_id, "subject"),
        config=SubjectConfig(
            subject_identifier=request.subject_identifier,
            other_config={key: hours} if hours else {},
        ),
        roles=(role_of(request.role),),
        credential=credential,
        is_token=True,
        valid_until_us=datetime_to_us(request.valid_until),
        scope=validate_scope(pool, request.scope),
    )
    return [created]


@call(
    secret_call,
    name="create_consumer",
    audit=Audit.OWN_EVENT,
    returns=map_of(STRING, STRING),
    role=Role.POOL_ADMIN,
    errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED", "SUBJECT_ALREADY_EXISTS"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class CreateConsumer:
    """vmpool extension: create read-only credentials for an event consumer, and return them.

    `token` is an API token with the role read-only. It is also the password of `nats_user` on
    `nats_servers` (separated by commas), whose certificates `nats_ca` has signed. `nats_stream` and
    `nats_subject` name the events, and `servers` has the API's URLs. `subject.destroy` revokes
    the credentials.
    """

    subject_identifier: str


def decide_create_consumer(
    pool: Pool, request: CreateConsumer, context: Context, credential: str
) -> list[Event]:
    """Return the events that create a consumer's API token with the hash `credential`.

    Raises:
        XenApiError: the identifier is invalid or in use, or the pool has too many consumers.
    """
    if len(get_consumers(pool)) >= CONSUMERS_MAX:
        raise OperationNotAllowed(
            f"the pool already has {CONSUMERS_MAX} event consumers, which is the maximum: "
            "revoke one first"
        )
    token = CreateToken(
        subject_identifier=request.subject_identifier,
        role=ROLE_REFS[Role.READ_ONLY],
        valid_until=CONSUMER_VALID_UNTIL,
    )
    events = decide_create_token(pool, token, context, credential)
    return [replace(event, is_consumer=True) for event in events]


@call(query)
def get_consumers(pool: Pool) -> tuple[str, ...]:
    """vmpool extension: return the UUIDs of the subjects that are event consumers."""
    return tuple(subject.uuid for subject in pool.subjects.values() if subject.is_consumer)


def _assert_not_consumer(subject: Subject) -> None:
    """Raise OperationNotAllowed for a consumer, whose access on NATS follows no role or scope."""
    if subject.is_consumer:
        raise OperationNotAllowed(
            f"{subject.config.subject_identifier} is an event consumer, which is always read-only "
            "for the whole pool: revoke it, or create a separate API token"
        )


SUBJECT_FIELDS: Final = (
    *fields_of(Subject),
    *fields_of(SubjectConfig, under="config"),
    derived(
        "roles",
        tuple[RoleRef, ...],
        "the roles associated with this subject",
        lambda _pool, subject: tuple(ROLE_REFS[role] for role in subject.roles),
    ),
    derived(
        "is_group",
        bool,
        "vmpool extension: whether this is a group of an LDAP directory or identity provider (see "
        "other_config:subject-is-group)",
        lambda _pool, subject: is_group(subject),
    ),
    derived(
        "has_password",
        bool,
        "vmpool extension: whether this is a local account with a password",
        lambda _pool, subject: bool(subject.credential) and not subject.is_token,
    ),
    derived(
        "has_totp",
        bool,
        "vmpool extension: whether the user has enrolled a second factor",
        lambda _pool, subject: bool(subject.totp_enrolment),
    ),
    derived(
        "valid_until",
        datetime,
        "vmpool extension: when the API token expires; 1970 for a user",
        lambda _pool, subject: datetime_from_us(subject.valid_until_us),
    ),
)


def subject_model(permissions: Callable[[Role], tuple[str, ...]]) -> ClassModel:
    """Build the API class `subject`.

    `permissions` returns the names of a role's permissions, which depend on the methods of all
    classes.
    """

    def get_permissions_name_label(self: Subject) -> tuple[str, ...]:
        """Return the names of a subject's permissions."""
        role = highest(self.roles)
        return () if role is None else permissions(role)

    methods = (
        *calls_in(sys.modules[__name__]),
        *calls_in(totp, of="subject"),
        build_method(query, get_permissions_name_label),
    )
    return class_model(
        "subject",
        "A user or group that can log in",
        SUBJECT_FIELDS,
        methods,
        write_role=Role.POOL_ADMIN,
    )
