"""Revokes a join token when the user who created it loses access.

`vmpool-machine` stores and redeems join tokens, but does not know the pool's users. The leader
therefore gives it a description of the creator with each request for a token. Before it admits a
machine, `vmpool-machine` passes that description to `pool.is_join_token_revoked`.

The description contains digests of the account, so any later leader detects a change. A forced
logout is not in the log: only the master that created the token knows about it.
"""

from collections.abc import Callable
from datetime import datetime
from hashlib import sha256
from typing import Final

import msgspec

from pool_master.core.api.accounts.external_auth import directory_of
from pool_master.core.api.accounts.session import LoginMethod, Session
from pool_master.core.api.accounts.totp import file_enrolment, is_totp_required
from pool_master.core.rules.access.revocation import changed_subjects, subject_digests
from pool_master.core.state.pool import Pool
from shared.process.cache import evict_oldest
from shared.protocol.codec import datetime_to_us
from shared.xenapi.refs import SubjectRef

# The number of sessions that are tracked. A forced logout does not revoke the tokens of older ones.
SESSIONS_MAX: Final = 1_000


class _Creator(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a join token's creator, as passed to `vmpool-machine`.

    `session` is the session's UUID. `directory` is a digest of the LDAP directory's settings, or ""
    if the user did not log in through the directory. `file_factor` is the name of a user of the
    password file, and the ID of that user's second factor or "".
    """

    session: str
    subjects: dict[SubjectRef, str]
    valid_until_us: int | None
    lacks_totp: bool
    directory: str
    file_factor: tuple[str, str] | None = None


class JoinTokenCreators:
    """Tracks the sessions of this master that have most recently created join tokens."""

    def __init__(self) -> None:
        self._sessions: dict[str, Session] = {}
        self._revoked: set[str] = set()

    def register(self, pool: Pool, session: Session) -> str:
        """Record that a session creates a join token, and return the creator's description.

        The description is JSON. It is "" for root on a master's machine, whom the pool cannot
        revoke.
        """
        enrolment = session.file_enrolment
        if not session.subjects and enrolment is None:
            return ""
        self._sessions[session.uuid] = session
        self._revoked.difference_update(evict_oldest(self._sessions, SESSIONS_MAX))
        is_from_directory = session.login_method is LoginMethod.DIRECTORY
        creator = _Creator(
            session=session.uuid,
            subjects=subject_digests(pool, session.subjects),
            valid_until_us=datetime_to_us(session.valid_until) if session.valid_until else None,
            lacks_totp=session.login_method is LoginMethod.PASSWORD_ONLY,
            directory=_directory_digest(pool) if is_from_directory else "",
            file_factor=None if enrolment is None else (session.auth_user_name, enrolment),
        )
        return msgspec.json.encode(creator).decode()

    def revoke(self, is_affected: Callable[[Session], bool]) -> None:
        """Revoke the join tokens that were created in the sessions that match `is_affected`."""
        self._revoked.update(uuid for uuid, each in self._sessions.items() if is_affected(each))

    def is_revoked(self, pool: Pool, description: str, now: datetime) -> bool:
        """Return whether the creator has lost access since `register` returned the description.

        A description that cannot be decoded counts as revoked.
        """
        try:
            creator = msgspec.json.decode(description, type=_Creator)
        except msgspec.DecodeError, UnicodeError:
            return True
        factor = creator.file_factor
        return (
            creator.session in self._revoked
            or bool(changed_subjects(pool, creator.subjects))
            or (
                creator.valid_until_us is not None and datetime_to_us(now) >= creator.valid_until_us
            )
            or (factor is not None and file_enrolment(pool, factor[0]) != factor[1])
            or (creator.lacks_totp and is_totp_required(pool))
            or creator.directory not in {"", _directory_digest(pool)}
        )


def _directory_digest(pool: Pool) -> str:
    return sha256(msgspec.json.encode(directory_of(pool))).hexdigest()
