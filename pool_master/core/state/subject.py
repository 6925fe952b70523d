"""subject: a user, a group of a directory or an API token; and `Actor`, who caused an event."""

from enum import StrEnum
from typing import Annotated

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, constructor, runtime, rw
from shared.xenapi.enums import Role
from shared.xenapi.refs import SubjectRef


class ActorKind(StrEnum):
    """Who can cause events."""

    USER = "user"
    HOST = "host"
    MASTER = "master"


class Actor(Struct, frozen=True, omit_defaults=True, gc=False):
    """Who caused an event: a user, a host (its uuid), or the master itself.

    Of a user also the session's uuid, the role that it had, and the address that it came from; empty for local root.
    """

    kind: ActorKind
    name: str
    session: str = ""
    role: str = ""
    address: str = ""


class Grant(Struct, frozen=True, omit_defaults=True, gc=False):
    """A role for the VMs in a scope (rules/scopes.py); without one, for the whole pool."""

    role: Role
    scope: tuple[str, ...] = ()


class SubjectConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What `subject.create` takes."""

    subject_identifier: Annotated[str, constructor("the name to log in with, or a group's name")]
    other_config: Annotated[dict[str, str], rw("additional configuration")] = NO_ENTRIES


class Subject(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A user, a group or a token. `credential` is the hash of its password or token; without one it cannot log in by it.

    `totp_enrolment` identifies the user's second factor in the masters' secret store; empty if there is none.
    """

    ref: SubjectRef
    config: SubjectConfig
    roles: tuple[Role, ...] = ()
    credential: str = ""
    valid_until_us: int = 0
    totp_enrolment: str = ""
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    is_token: Annotated[bool, runtime("vmpool's own: whether it is an API token")] = False
    is_program: Annotated[
        bool, runtime("vmpool's own: whether a program uses it, so that it needs no second factor")
    ] = False
    scope: Annotated[
        tuple[str, ...],
        runtime(
            "vmpool's own: the VMs for which its roles count, as tag:NAME, folder:/PATH or group:UUID; empty: the whole pool"
        ),
    ] = ()
