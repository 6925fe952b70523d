"""The records of subjects (users, groups and API tokens), and of the actors that cause events."""

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, constructor, runtime, rw
from shared.xenapi.enums import Role
from shared.xenapi.refs import SubjectRef

# The actor name of the machine service. No client can log in under it.
MACHINE_NAME: Final = "vmpool-machine"


class ActorKind(StrEnum):
    """The kinds of actor that can cause events."""

    USER = "user"
    MACHINE = "machine"
    HOST = "host"
    MASTER = "master"


class Actor(Struct, frozen=True, omit_defaults=True, gc=False):
    """The originator of an event: a user, the machine service, a host or the master itself.

    A host is named by its UUID. For a client, `session` is the session's UUID, `role` the role in
    effect, and `address` the client's address. They are empty for local root. The `session` of a
    job worker is followed by a slash and the job's ID.
    """

    kind: ActorKind
    name: str
    session: str = ""
    role: str = ""
    address: str = ""

    @property
    def label(self) -> str:
        """The actor as KIND:NAME."""
        return f"{self.kind}:{self.name}"

    @property
    def is_client(self) -> bool:
        """Whether the actor uses the API: a user or the machine service."""
        return self.kind in {ActorKind.USER, ActorKind.MACHINE}

    @property
    def job(self) -> str:
        """The ID of the queued job that the machine service is running; "" for other actors."""
        return self.session.partition("/")[2] if self.kind is ActorKind.MACHINE else ""


def client_kind(name: str) -> ActorKind:
    """Return the kind of the client whose session has this user name."""
    return ActorKind.MACHINE if name == MACHINE_NAME else ActorKind.USER


class Grant(Struct, frozen=True, omit_defaults=True, gc=False):
    """A role that applies to the VMs in `scope` (access/scopes.py), or to the whole pool if empty."""

    role: Role
    scope: tuple[str, ...] = ()


class SubjectConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The arguments of `subject.create`."""

    subject_identifier: Annotated[
        str, constructor("the login name of a user, or the name of a group")
    ]
    other_config: Annotated[dict[str, str], rw("additional configuration")] = NO_ENTRIES


class Subject(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """subject: a user, a group of an LDAP directory or identity provider, or an API token.

    Attributes:
        credential: the hash of the password or token; empty if the subject has neither.
        valid_until_us: when a token expires (UTC, microseconds); 0 for never.
        totp_enrolment: the ID of the user's second factor in the masters' secret store, or "".
    """

    ref: SubjectRef
    config: SubjectConfig
    roles: tuple[Role, ...] = ()
    credential: str = ""
    valid_until_us: int = 0
    totp_enrolment: str = ""
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    is_token: Annotated[bool, runtime("vmpool extension: whether the subject is an API token")] = (
        False
    )
    is_consumer: Annotated[
        bool,
        runtime(
            "vmpool extension: whether this is the API token of an event consumer, which the "
            "nats-servers accept too"
        ),
    ] = False
    is_service_account: Annotated[
        bool,
        runtime(
            "vmpool extension: whether this is a program account, which needs no second factor"
        ),
    ] = False
    scope: Annotated[
        tuple[str, ...],
        runtime(
            "vmpool extension: the VMs to which the roles apply, as tag:NAME, folder:/PATH or "
            "group:UUID; empty for the whole pool"
        ),
    ] = ()
