"""Events of subjects and sign-ins, under the rules of events.py.

A `credential` is the hash of a password or token. It is in the log, but never in what readers of the log are told
(`without_secrets` in codec.py).
"""

from pool_master.core.schema.event import Event
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.subject import SubjectConfig
from shared.xenapi.enums import Role
from shared.xenapi.refs import SubjectRef


class SubjectCreated(Event, frozen=True, kw_only=True):
    """A user, group or API token was created; a token ends at `valid_until_us`, 0 for never."""

    subject: SubjectRef
    uuid: str
    config: SubjectConfig
    roles: tuple[Role, ...] = ()
    credential: str = ""
    is_token: bool = False
    valid_until_us: int = 0
    scope: tuple[str, ...] = ()


class SubjectDestroyed(Event, frozen=True, kw_only=True):
    """The subject may not log in any more, and its sessions have ended."""

    subject: SubjectRef


class SubjectRolesSet(Event, frozen=True, kw_only=True):
    """The subject now has exactly these roles."""

    subject: SubjectRef
    roles: tuple[Role, ...] = ()


class SubjectScopeSet(Event, frozen=True, kw_only=True):
    """The subject's roles now count for the VMs in this scope; without one, for the whole pool."""

    subject: SubjectRef
    scope: tuple[str, ...] = ()


class SubjectPasswordSet(Event, frozen=True, kw_only=True):
    """The subject has a new password; `is_same`: it is the same one, hashed by a newer algorithm."""

    subject: SubjectRef
    credential: str
    is_same: bool = False


class SubjectTotpEnrolled(Event, frozen=True, kw_only=True):
    """The user has a new second factor. `enrolment` is its ID in the masters' secret store."""

    subject: SubjectRef
    enrolment: str


class SubjectTotpReset(Event, frozen=True, kw_only=True):
    """The user's second factor was removed."""

    subject: SubjectRef


class SubjectRecoveryCodeUsed(Event, frozen=True, kw_only=True):
    """The user has authenticated with a recovery code, and has `remaining` unused ones."""

    subject: SubjectRef
    remaining: int


class SubjectProgramSet(Event, frozen=True, kw_only=True):
    """The account was marked as used by a program, or the mark was removed."""

    subject: SubjectRef
    is_program: bool


class TotpPolicySet(Event, frozen=True, kw_only=True):
    """The pool now requires a second factor of local accounts, or no longer does."""

    is_required: bool


class DirectoryConfigured(Event, frozen=True, kw_only=True):
    """The users of this directory may log in. It replaces the pool's previous directory."""

    config: DirectoryConfig


class DirectoryRemoved(Event, frozen=True, kw_only=True):
    """The pool no longer has a directory."""


class SignedIn(Event, frozen=True, kw_only=True):
    """The actor logged in, `count` times since the last such event for this user and address."""

    count: int = 1


class SignInRefused(Event, frozen=True, kw_only=True):
    """Somebody failed to log in under the actor's name, or under unknown names if that is empty; `count` as in SignedIn."""

    count: int = 1


SignInEvent = SignedIn | SignInRefused | SubjectRecoveryCodeUsed
