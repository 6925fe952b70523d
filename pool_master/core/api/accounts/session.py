"""Declares the API classes `session` and `event`.

The shell answers their methods, because sessions are not recorded in the event log.
"""

from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from typing import Annotated, Any, Final

from pool_master.core.api.accounts import totp
from pool_master.core.log.events import Actor
from pool_master.core.rules.calls import calls_in
from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    INT,
    STRING,
    VOID,
    ApiMethod,
    Audit,
    ClassModel,
    Kind,
    WireType,
    constructor,
    fields_of,
    inert,
    map_of,
    record_of,
    ref_to,
    runtime,
    rw,
    set_of,
    shell_call,
)
from pool_master.core.state.subject import Grant, client_kind
from shared.limits.quotas import POOL
from shared.limits.ranges import EVENT_SEQUENCE_RANGE, EVENT_TIMEOUT_RANGE
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import EventOperation, Role
from shared.xenapi.refs import (
    NULL,
    NULL_HOST,
    NULL_SUBJECT,
    HostRef,
    SessionRef,
    SubjectRef,
    TaskRef,
    UserRef,
)


def _empty() -> dict[Any, Any]:
    return EMPTY_MAP


class LoginMethod(Enum):
    """How a session was authenticated, which determines the settings changes that end it."""

    # A local account that `pool.totp_required` applies to, without a second factor.
    PASSWORD_ONLY = auto()
    DIRECTORY = auto()
    # Root or the machine service on a master's machine, which needs no second factor.
    MASTER_ROOT = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """A client's login session. It exists only in the memory of the master that created it.

    Attributes:
        role: the user's role. With `grants`, it is the highest granted role, and does not apply to
            all VMs.
        grants: the user's scoped roles; empty if `role` applies to the whole pool.
        subjects: all subjects from which the user has a role.
        address: the client's address; empty for the local root user.
        valid_until: the expiry time of the API token that was used to log in, if any.
        past_position: if not 0, the session sees the pool as it was at this event log position.
        quota_owner: the owner of the slots that the session uses (shared/limits/quotas.py).
        file_enrolment: the ID of the second factor of a user of the password file, or "" if the
            user has none. None for other users, and for MASTER_ROOT.
    """

    ref: SessionRef
    role: Role
    grants: tuple[Grant, ...] = ()
    subjects: tuple[SubjectRef, ...] = ()
    address: str = ""
    valid_until: datetime | None = None
    past_position: int = 0
    quota_owner: str = POOL
    login_method: LoginMethod = LoginMethod.OTHER
    file_enrolment: str | None = None
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    this_host: Annotated[HostRef, runtime("currently connected host")] = NULL_HOST
    this_user: Annotated[UserRef, runtime("currently connected user")] = UserRef(NULL)
    last_active: Annotated[datetime, runtime("timestamp for last time session was active")] = EPOCH
    pool: Annotated[bool, runtime("true if this session relates to an intra-pool login")] = False
    other_config: Annotated[dict[str, str], rw("additional configuration")] = field(
        default_factory=_empty
    )
    is_local_superuser: Annotated[
        bool, runtime("true if the session was created with local superuser credentials")
    ] = False
    subject: Annotated[SubjectRef, runtime("references the subject instance")] = NULL_SUBJECT
    validation_time: Annotated[datetime, runtime("time when session was last validated")] = EPOCH
    auth_user_name: Annotated[str, runtime("the name of the user that logged in")] = ""
    originator: Annotated[str, runtime("a key for the originator of the session")] = ""
    rbac_permissions: Annotated[
        tuple[str, ...], constructor("the names of all permissions of the session")
    ] = ()
    must_enrol_totp: Annotated[
        bool, runtime("vmpool extension: true if the session may only enrol a second factor")
    ] = False


def actor_of(session: Session) -> Actor:
    """Return the session's user as the `Actor` that is recorded with events."""
    name, role = session.auth_user_name, session.role.value
    return Actor(client_kind(name), name, session.uuid, role, session.address)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventRecord:
    """An `event` object, which describes one change of one object."""

    id: Annotated[int, constructor("an ID, monotonically increasing")]
    timestamp: Annotated[str, constructor("the time at which the event occurred")]
    object_class: Annotated[str, constructor("the name of the class of the object that changed")]
    operation: Annotated[EventOperation, constructor("the operation that was performed")]
    reference: Annotated[str, constructor("a reference to the object that changed")]
    obj_uuid: Annotated[str, constructor("the uuid of the object that changed")]


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginWithPassword:
    """Attempt to authenticate the user, returning a session reference if successful.

    A user with a second factor appends a one-time code or a recovery code to `pwd`.
    """

    uname: str
    pwd: str
    version: str = ""
    originator: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangePassword:
    """Change the account password, and end the user's other sessions.

    A user with a second factor appends a code to `old_pwd`, as for a login.
    """

    old_pwd: str
    new_pwd: str


@dataclass(frozen=True, slots=True, kw_only=True)
class GetAllSubjectIdentifiers:
    """Return a list of all the user subject-identifiers of all existing sessions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogoutSubjectIdentifier:
    """Log out all sessions associated to a user subject-identifier."""

    subject_identifier: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateHistoricalSession:
    """vmpool extension: return a new session that shows the pool as it was in the past.

    `point_in_time` is an ISO 8601 time or the sequence number of an event. The session supports all
    getters, other queries and event.from. Calls that would change the pool are refused.
    """

    point_in_time: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NoParameters:
    """The request of a method whose only parameter is the session."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionGetter:
    """Get a field or the record of a session."""

    self: SessionRef


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionGetByUuid:
    """Get a reference to the session with this UUID, which must be the caller's own."""

    uuid: str


@dataclass(frozen=True, slots=True, kw_only=True)
class EventClasses:
    """Register or unregister this session for the events of the given classes."""

    classes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class EventFrom:
    """Wait for events since the given token, and return them with a new token.

    The batch is empty if `timeout` (in seconds) expires first. Several changes of one object are
    merged into one event with its latest state. `fields` is a vmpool extension: for each class that it
    names, the snapshots contain only the listed fields.
    """

    classes: tuple[str, ...]
    token: str
    timeout: Annotated[float, EVENT_TIMEOUT_RANGE]
    fields: dict[str, tuple[str, ...]] = field(default_factory=_empty)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGetTables:
    """vmpool extension: return objects in columnar form, for clients that show very many.

    Each class is returned as one list per field, all in the same order. `fields` maps class names,
    as in event.from, to the requested fields; an empty list selects all fields. If `refs` is given,
    only those objects are returned. Pass the returned `token` to event.from to receive later
    changes. The result is `{tables, token}`. For 10,000 VMs, the call is several times faster than
    fetching their records.
    """

    fields: dict[str, tuple[str, ...]]
    refs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class EventInject:
    """Inject an artificial event on an object, and return its token for use as a barrier.

    The token is smaller than the token of that event. A client that has received the event has also
    received all earlier events.
    """

    cls: str
    ref: str


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGetLog:
    """vmpool extension: return entries of the event log, each with its actor, time and cause.

    Unlike in event.from, changes are not merged. The filter keys are ref, actor, address, since and
    until (ISO 8601), type, command_id, after (a sequence number), limit, and wait (seconds). The
    key before (a sequence number) selects the last events before that position, and
    bookkeeping=false omits internal bookkeeping events. If the response exceeds 16 MiB, the last
    events have no details.

    The key vm (a UUID or reference) selects the events of a VM with its disks, snapshots and
    backups. The keys category, outcome and action take comma-separated lists, and steps=false omits
    the steps of actions. The key initiator selects the starts and results of one user's actions.
    These keys fail with OPERATION_NOT_ALLOWED while the audit index is being built. So does
    complete=true, with which no entry lacks its names or details: it equals the event's message on
    NATS. A response may then have fewer entries than the limit although more events follow. The
    same holds for a user with scoped roles, for whom one call examines at most 10,000 events. It
    fails with OPERATION_NOT_ALLOWED if all of these are hidden.

    The key after_position resumes after an entry. Its value is that entry's sequence, id and time,
    joined by slashes, or is empty at the start. The call fails with EVENTS_LOST if the log does not
    contain that entry, as after a pool restore. With complete=true, the key needs a role for the
    whole pool.

    An entry's `text` contains references, and its `message` the names that the objects had at that
    time. The reference page "Audit log fields" describes all keys of an entry.
    """

    filter: dict[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGetTaskTitles:
    """vmpool extension: describe up to 200 tasks with the words of the audit log.

    Each row has the keys `task`, `title`, `vm_name`, `requester`, `error` (the cause of a failure),
    `sequence` and `action` (see event.get_log), and `parent`. A step's `parent` is the `task` of the
    row for what the user has asked for. That row also has a `time`, and a `status` once the request
    has ended, because its task may have been destroyed, or may never have existed.

    A task has no row if it is unknown, or while the audit index is unavailable.
    """

    tasks: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class EventSearchLog:
    """vmpool extension: search the whole audit log, and return its rows, newest first.

    The filter keys vm, actor, address, since, until, type, category, outcome, action, after and
    before are those of event.get_log. An action is listed if one of its events matches all keys.

    | Key | Value |
    |---|---|
    | search | Up to eight words, each of which must begin a word of the event's text |
    | object | An object's UUID, its reference, or any name that it has had; it may be deleted |
    | user | The user who caused the event, or who started its action |
    | show | `actions` (the default), `steps` for the matching steps too, or `events` |
    | routine | `true` lists routine work too, as `search`, `category` and `outcome` always do; `only` lists no other |
    | limit | The number of actions or events; 100 by default |

    The key `row` of each row is one of these:

    - `action`: the entry that started an action, with the `message`, `type` and `outcome` of
      its results. `last` is the sequence number of its end, and `requester` the user who asked.
    - `step`: an entry that belongs to the preceding action.
    - `event`: an entry of event.get_log.
    - `routine`: the `count` of routine actions between the sequence numbers `after` and `before`. It
      is a minimum unless `is_complete`.
    - `end`: the last row. Unless `before` is empty, repeat the call with it for earlier rows, which
      may repeat an action. With `is_cut_short`, the search has ended before it had `limit` rows.
      `note` says why names are missing.

    A user with scoped roles finds only the text that this user may see.
    """

    filter: dict[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGetLogStatus:
    """vmpool extension: return the result of the leader's last verification of the event log.

    `verified_at` is its time, or empty if the leader has not finished one since its start. `problem`
    is empty if the log is intact. `is_verifying` is true during a verification. `users` lists the
    first 1,000 users in the audit log, one per line. The caller needs a role for the whole pool.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class EventVerifyLog:
    """vmpool extension: make the leader begin a verification of the event log, unless one is running.

    It compares the log store with its own replica and the signed checkpoints, as it does daily.
    event.get_log_status has the result.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGetProof:
    """vmpool extension: return a signed proof that the event with this sequence number is in the log.

    The result is a c2sp.org/tlog-proof file, which contains the event as it is stored. It does not
    prove that no event was left out. An event that contains a secret has no proof
    (VALUE_NOT_SUPPORTED). The caller needs a role for the whole pool.
    """

    sequence: Annotated[int, EVENT_SEQUENCE_RANGE]


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGetReasons:
    """vmpool extension: explain the state of a VM, VM_backup, host, SR, VDI, network or pool.

    Returns at most 50 reasons. Each consists of the events that led to it, newest first, in the
    format of get_log. These entries also have `state`, which describes the condition, and `advice`.
    A reason without matching events is one entry without the event keys.

    Some reasons also have a `topic`: `backup`, `high_availability`, `master`, `update` or
    `host_unavailable:NAME`. Programs should select reasons by `topic`, because the wording of
    `state` and `advice` can change. If `state` contains a countdown, `stable_state` is the same
    sentence without it. `short_state` is an optional form for views that already name the object.
    If it refers to a time, `short_state_time` has that time in ISO 8601.
    """

    ref: str


def _shell_method(request: type, name: str, returns: WireType = VOID, **options: Any) -> ApiMethod:
    """Declare an API method that the shell implements, and that has no Async form.

    `request` is the class of its parameters, and `options` are passed to `shell_call`. The minimum
    role is read-only unless `options` sets `role`.
    """
    options.setdefault("role", Role.READ_ONLY)
    return shell_call(request, name=name, returns=returns, has_async=False, **options)


_BATCH: Final = WireType(Kind.RECORD, "event batch")

SESSION_FIELDS: Final = (
    *fields_of(Session),
    inert("auth_user_sid", str, ""),
    inert("tasks", tuple[TaskRef, ...], ()),
    inert("parent", SessionRef, NULL),
    inert("client_certificate", bool, False),
)

SESSION_MODEL: Final = ClassModel(
    name="session",
    doc="A session",
    fields=SESSION_FIELDS,
    has_get_all=False,
    methods=(
        _shell_method(
            LoginWithPassword,
            "login_with_password",
            ref_to("session"),
            errors=("SESSION_AUTHENTICATION_FAILED", "HOST_IS_SLAVE"),
        ),
        _shell_method(NoParameters, "logout", doc="Log out of a session."),
        _shell_method(
            CreateHistoricalSession,
            "create_historical",
            ref_to("session"),
            audit=Audit.AUDIT_LOG,
            errors=("INVALID_VALUE",),
        ),
        _shell_method(
            ChangePassword,
            "change_password",
            errors=("SESSION_AUTHENTICATION_FAILED", "OPERATION_NOT_ALLOWED", "INVALID_VALUE"),
        ),
        *calls_in(totp, of="session"),
        _shell_method(GetAllSubjectIdentifiers, "get_all_subject_identifiers", set_of(STRING)),
        _shell_method(
            LogoutSubjectIdentifier,
            "logout_subject_identifier",
            audit=Audit.ACTION,
            role=Role.POOL_OPERATOR,
        ),
        _shell_method(SessionGetter, "get_record", record_of("session")),
        _shell_method(SessionGetByUuid, "get_by_uuid", ref_to("session")),
        *(
            _shell_method(SessionGetter, f"get_{field.name}", field.type)
            for field in SESSION_FIELDS
        ),
    ),
)

EVENT_MODEL: Final = ClassModel(
    name="event",
    doc="""Asynchronous event registration and handling.

    - event.from returns `{events, valid_ref_counts, token}`. The events describe the objects
      that have changed since the token, in their current state. An object that was created and
      destroyed in the interval has no event. The token `""` returns every object as an `add`
      event. Events are ordered by type: `add`, `mod`, `del`. Only `del` events have no
      `snapshot`.
    - Each entry of `classes` is `"*"`, a case-insensitive class name, or `class/ref`. There can
      be at most 2,000 entries.
    - If nothing has changed, the call waits for up to `timeout` seconds, and then returns a
      valid token and no events. A call that waits for whole classes returns 50 ms after the
      first change. A call that names only individual objects returns immediately after a
      change. After more than 2,000 changes to any objects, a call may return early without
      events.
    - event.register, event.unregister and event.next are the legacy interface.
    """,
    fields=fields_of(EventRecord),
    has_get_all=False,
    methods=(
        _shell_method(
            EventFrom,
            "from",
            _BATCH,
            errors=(
                "EVENT_FROM_TOKEN_PARSE_FAILURE",
                "EVENT_SUBSCRIPTION_PARSE_FAILURE",
                "EVENTS_LOST",
            ),
        ),
        _shell_method(
            EventGetTables,
            "get_tables",
            WireType(Kind.RECORD, "event tables"),
            errors=("EVENT_SUBSCRIPTION_PARSE_FAILURE",),
        ),
        _shell_method(EventInject, "inject", STRING, errors=("HANDLE_INVALID",)),
        _shell_method(
            EventGetLog,
            "get_log",
            set_of(map_of(STRING, STRING)),
            audit=Audit.AUDIT_LOG,
            errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED", "EVENTS_LOST"),
        ),
        _shell_method(
            EventSearchLog,
            "search_log",
            set_of(map_of(STRING, STRING)),
            audit=Audit.AUDIT_LOG,
            errors=("INVALID_VALUE", "OPERATION_NOT_ALLOWED"),
        ),
        _shell_method(
            EventGetTaskTitles,
            "get_task_titles",
            set_of(map_of(STRING, STRING)),
            errors=("INVALID_VALUE",),
        ),
        _shell_method(
            EventGetLogStatus, "get_log_status", map_of(STRING, STRING), audit=Audit.AUDIT_LOG
        ),
        _shell_method(EventVerifyLog, "verify_log", audit=Audit.ACTION, role=Role.POOL_OPERATOR),
        _shell_method(
            EventGetProof,
            "get_proof",
            STRING,
            audit=Audit.AUDIT_LOG,
            errors=("INVALID_VALUE", "VALUE_NOT_SUPPORTED", "OPERATION_NOT_ALLOWED"),
        ),
        _shell_method(
            EventGetReasons,
            "get_reasons",
            set_of(map_of(STRING, STRING)),
            audit=Audit.AUDIT_LOG,
            errors=("HANDLE_INVALID",),
        ),
        _shell_method(EventClasses, "register"),
        _shell_method(EventClasses, "unregister"),
        _shell_method(
            NoParameters,
            "next",
            set_of(record_of("event")),
            doc="Blocking call which returns a (possibly empty) batch of events.",
            errors=("SESSION_NOT_REGISTERED", "EVENTS_LOST"),
        ),
        _shell_method(
            NoParameters,
            "get_current_id",
            INT,
            doc="Return the ID of the next event to be generated by the system.",
        ),
    ),
)
