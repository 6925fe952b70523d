"""Events about subjects and logins. The rules in events.py apply.

A `credential` is the hash of a password or token. It is stored in the log, but `without_secrets`
(codec.py) removes it before an event is shown to a reader.
"""

from pool_master.core.schema.event import Event
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.subject import SubjectConfig
from shared.xenapi.enums import Role
from shared.xenapi.refs import SubjectRef


class SubjectCreated(Event, frozen=True, kw_only=True):
    """A user, group or API token was created. A token expires at `valid_until_us`; 0 for never."""

    subject: SubjectRef
    uuid: str
    config: SubjectConfig
    roles: tuple[Role, ...] = ()
    credential: str = ""
    is_token: bool = False
    valid_until_us: int = 0
    scope: tuple[str, ...] = ()
    is_consumer: bool = False


class SubjectDestroyed(Event, frozen=True, kw_only=True):
    """The subject was deleted. It can no longer log in, and its sessions have ended."""

    subject: SubjectRef


class SubjectRolesSet(Event, frozen=True, kw_only=True):
    """The subject now has exactly these roles."""

    subject: SubjectRef
    roles: tuple[Role, ...] = ()


class SubjectScopeSet(Event, frozen=True, kw_only=True):
    """The subject's roles now apply to the VMs in `scope`, or to the whole pool if it is empty."""

    subject: SubjectRef
    scope: tuple[str, ...] = ()


class SubjectPasswordSet(Event, frozen=True, kw_only=True):
    """The subject's password was set, or only rehashed with a newer algorithm if `is_same`."""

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


class SubjectServiceAccountSet(Event, frozen=True, kw_only=True):
    """The account was marked as used by a program, or the mark was removed."""

    subject: SubjectRef
    is_service_account: bool


class TotpPolicySet(Event, frozen=True, kw_only=True):
    """The requirement of a second factor for local accounts was enabled or disabled."""

    is_required: bool


class DirectoryConfigured(Event, frozen=True, kw_only=True):
    """An LDAP directory was configured for logins. It replaces the previous one."""

    config: DirectoryConfig


class DirectoryRemoved(Event, frozen=True, kw_only=True):
    """The pool's LDAP directory configuration was removed."""


class LoginSucceeded(Event, frozen=True, kw_only=True):
    """The actor logged in `count` times since the last such event for this user and address.

    `via` is the address of the pool's machine that forwarded the request, if any. The actor's
    address is then the one that this machine has reported.
    """

    count: int = 1
    via: str = ""


class LoginFailed(Event, frozen=True, kw_only=True):
    """A login under the actor's name failed, or under unknown names if that name is empty.

    `count` and `via` are the same as in `LoginSucceeded`. `total` also includes the failures that
    earlier events of the same hour have counted, and is 0 if there are no such events.
    """

    count: int = 1
    total: int = 0
    via: str = ""


SignInEvent = LoginSucceeded | LoginFailed | SubjectRecoveryCodeUsed
