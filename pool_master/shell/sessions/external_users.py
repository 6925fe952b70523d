"""Matches the users of an LDAP directory or an OpenID Connect provider with the pool's subjects.

Problem: administrators assign roles to names, but a name can change, and can pass to another person.

Mechanism: the first login of a subject's user stores the source's permanent ID for that person in
the subject. From then on, the subject matches this ID, whatever the name. The ID is stored with its
source, so a pool that moves to another directory or provider matches by name once more.

The LDAP client is ldap3, which needs no compiler, and Python's `ssl` verifies its certificates.
"""

import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from pool_master.core.api.accounts.subject import is_group
from pool_master.core.log.events import Event, MapKeySet
from pool_master.core.state.pool import Pool
from pool_master.core.state.subject import Subject
from shared.xenapi.errors import LoginRefused

# The keys of a subject's other_config, with the value "ID SOURCE". They are stored in the log.
DIRECTORY_ID: Final = "directory-id"
OIDC_ID: Final = "oidc-id"
GROUPS_SHOWN_MAX: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class ExternalUser:
    """A person whom a directory or an identity provider has authenticated.

    Attributes:
        name: the same name for every spelling with which the person can log in.
        aliases: the person's other names, which belong to nobody else.
        key: DIRECTORY_ID or OIDC_ID.
        id: the permanent ID at `source`, or "" if the directory shows none.
        why_no_groups: the likely reason if `groups` is empty.
    """

    name: str
    groups: tuple[str, ...]
    aliases: tuple[str, ...] = ()
    key: str = DIRECTORY_ID
    id: str = ""
    source: str = ""
    why_no_groups: str = "the directory lists no groups for this user"

    def normalize(self, name: str) -> str:
        """Map equivalent names to one string. A provider's `Admins` and `admins` may differ."""
        return name if self.key == OIDC_ID else normalize_ldap_name(name)


def normalize_ldap_name(name: str) -> str:
    """Normalize a name for comparison, ignoring case, extra spaces and Unicode variants."""
    return " ".join(unicodedata.normalize("NFKC", name).split()).casefold()


def match_subjects(
    user: ExternalUser, pool: Pool, file_users: Iterable[str]
) -> tuple[str, list[Subject]]:
    """Return the user's name in the pool, and the subjects of the user and the user's groups.

    Raises:
        LoginRefused: the name belongs to a local account or to another person, or none of the
            subjects has a role.
    """
    normalize, subjects = user.normalize, pool.subjects.values()
    own, name = _own_subjects(user, pool), user.name
    if own and not any(_has_name(user, x) for x in own):
        name = own[0].config.subject_identifier  # The user was renamed at the source.
    local = (*file_users, *(x.config.subject_identifier for x in subjects if x.credential))
    if normalize(name) in map(normalize, local):
        text = "is the name of a local account, so it cannot be used for an external login"
        raise LoginRefused(name, text)
    if any(
        _stored_id(user, x) not in {"", quote(user.id)}
        and normalize(x.config.subject_identifier) == normalize(name)
        for x in subjects
    ):
        raise LoginRefused(
            name,
            "another person has logged in under this name before: if the name has passed to you,"
            " ask an administrator to delete that user from the pool",
        )
    groups = {*map(normalize, user.groups)}
    if user.key == OIDC_ID:  # Keycloak writes a top-level group as /NAME.
        groups |= {x.removeprefix("/") for x in groups}
    matches = own + [
        x for x in subjects if is_group(x) and normalize(x.config.subject_identifier) in groups
    ]
    if not any(x.roles for x in matches):
        raise LoginRefused(name, f"has no role in this pool, because {_why_no_role(user)}")
    return name, matches


def decide_first_login(pool: Pool, user: ExternalUser) -> list[Event]:
    """Return the events that store the user's ID in those of the user's subjects that lack it."""
    value = f"{quote(user.id)} {user.source}"
    return [
        MapKeySet(
            object_class="subject", ref=x.ref, field="other_config", key=user.key, value=value
        )
        for x in _own_subjects(user, pool)
        if user.id and not _stored_id(user, x)
    ]


def _own_subjects(user: ExternalUser, pool: Pool) -> list[Subject]:
    """Return the subjects that have the user's ID, or no ID and one of the user's names."""
    return [
        x
        for x in pool.subjects.values()
        if not (x.credential or is_group(x))
        and (found == quote(user.id) if (found := _stored_id(user, x)) else _has_name(user, x))
    ]


def _has_name(user: ExternalUser, subject: Subject) -> bool:
    names = map(user.normalize, (user.name, *user.aliases))
    return user.normalize(subject.config.subject_identifier) in names


def _stored_id(user: ExternalUser, subject: Subject) -> str:
    """Return the quoted ID that a subject has at the user's source, or "" if none is comparable."""
    found, _, source = subject.config.other_config.get(user.key, "").partition(" ")
    return found if user.id and source == user.source else ""


def _why_no_role(user: ExternalUser) -> str:
    if not user.groups:
        return f"none is assigned to this name, and {user.why_no_groups}"
    shown = ", ".join(sorted(user.groups)[:GROUPS_SHOWN_MAX])
    more = len(user.groups) - GROUPS_SHOWN_MAX
    return f"none is assigned to this name or to its groups: {shown}" + (
        f" and {more} more" if more > 0 else ""
    )
