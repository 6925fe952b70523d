"""Authenticates users, and determines their roles.

A user is one of the following:

- A user in the master's password file.
- A subject of the pool, with a password or an API token.
- A user of an LDAP directory or an OpenID Connect provider, who gets the roles of the subjects that
  represent the user or one of the user's groups.

A subject's password is hashed in a thread, after waiting in a queue (login_queue.py). The HMAC of a
correct password is cached, so clients that log in for each call cause no further hashing. Failed
attempts are rate-limited (rate_limits.py). A rejection does not reveal whether the user exists: a
hash is computed for unknown users too, and the response is delayed until a fixed time.

`Accounts.authenticate` is the only code that accepts a password, and it also verifies the second
factor (totp.py). XenAPI has no parameter for a one-time code, so the code is appended to the
password. A user of the password file needs no code only if the client is root on a master's machine.

A refused login gives its `LoginRefusal` as a third parameter, because clients ask for the password
again only after `SESSION_AUTHENTICATION_FAILED`.
"""

import asyncio
import hashlib
import hmac
import os
import unicodedata
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.api.accounts.external_auth import directory_of
from pool_master.core.api.accounts.session import LoginMethod
from pool_master.core.api.accounts.subject import find_subject
from pool_master.core.api.accounts.totp import file_enrolment, is_exempt, is_totp_required
from pool_master.core.rules.access.rights import effective_scoped_grants
from pool_master.core.rules.access.roles import highest
from pool_master.core.state.directory import DirectoryConfig, DirectoryType
from pool_master.core.state.pool import Pool
from pool_master.core.state.subject import Grant, Subject
from pool_master.shell.process.sources import Sources
from pool_master.shell.sessions.credentials import (
    DUMMY_HASH,
    PASSWORD_CHARACTERS_MAX,
    is_outdated,
    subject_uuid_in,
    verify_password,
    verify_token,
)
from pool_master.shell.sessions.directory import DirectoryUnavailable, LdapDirectory
from pool_master.shell.sessions.directory_search import split_domain
from pool_master.shell.sessions.external_users import (
    ExternalUser,
    match_subjects,
    normalize_ldap_name,
)
from pool_master.shell.sessions.login_queue import LoginQueue, QueueFull
from pool_master.shell.sessions.oidc import OidcProvider, ProviderUnavailable, is_signed_token
from pool_master.shell.sessions.rate_limits import LoginRateLimiter
from pool_master.shell.sessions.secret_store import SecretMap, SecretStoreUnavailable
from pool_master.shell.sessions.totp import CodeRejected, TotpStore, is_recovery_code, split_code
from shared.messaging.bus import KeyValue
from shared.process.cache import evict_oldest
from shared.protocol.codec import datetime_from_us
from shared.protocol.password_file import PasswordFile
from shared.xenapi.enums import Role
from shared.xenapi.errors import LoginRefused, SessionAuthenticationFailed
from shared.xenapi.refs import NULL_SUBJECT, SubjectRef
from shared.xenapi.totp import LoginRefusal

CODE_REQUIRED: Final = (
    "a one-time code is required: append the code from your authenticator app to the password"
)
ENROLMENT_REQUIRED: Final = (
    "this pool requires a second factor: enrol with `vmpool totp enrol` or in the web UI"
)

# Wrong credentials are rejected no sooner than this after the attempt began, unless
# DELAYED_FAILURES_MAX rejections are already being delayed.
FAILURE_DELAY_S: Final = 1.0
DELAYED_FAILURES_MAX: Final = 100
PASSWORD_CACHE_MAX: Final = 10_000
# LDAP and OpenID Connect users must log in again after this time, so that the removal of an account
# takes effect.
EXTERNAL_SESSION_LIFETIME: Final = timedelta(hours=1)

# Passwords in memory are protected by an HMAC with this random per-process key, so they need no
# slow hash.
_KEY: Final = os.urandom(32)


def _digest(password: str) -> bytes:
    return hmac.digest(_KEY, password.encode("utf-8", "replace"), hashlib.sha256)


@dataclass(frozen=True, slots=True)
class User:
    """A user from the master's password file, with the HMAC of the password."""

    name: str
    role: Role
    digest: bytes

    @classmethod
    def with_password(cls, name: str, password: str, role: Role = Role.POOL_ADMIN) -> User:
        """Return a user with this password."""
        return cls(name, role, _digest(password))


def users_of(file: PasswordFile) -> dict[str, User]:
    """Return the users of a password file by name."""
    accounts = file.accounts.items()
    return {user: User.with_password(user, password, role) for user, (role, password) in accounts}


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """An authenticated user, and the properties of the new session. See `Session` for most fields.

    `account` is the local account as it was when its password was verified, and `code` the code
    that followed the password. `recovery_codes_left` is set if that was a recovery code.
    `enrolment` is the ID of the second factor that the user had at that time, or "".
    `external` is the user of a directory or an identity provider.
    """

    name: str
    role: Role
    grants: tuple[Grant, ...] = ()
    subjects: tuple[SubjectRef, ...] = ()
    subject: SubjectRef = NULL_SUBJECT
    valid_until: datetime | None = None
    has_outdated_hash: bool = False
    login_method: LoginMethod = LoginMethod.OTHER
    account: Subject | None = field(default=None, repr=False)
    code: str = field(default="", repr=False)
    recovery_codes_left: int | None = None
    enrolment: str = ""
    is_from_file: bool = False
    external: ExternalUser | None = None

    @property
    def file_enrolment(self) -> str | None:
        """The value of `Session.file_enrolment`."""
        applies = self.is_from_file and self.login_method is not LoginMethod.MASTER_ROOT
        return self.enrolment if applies else None

    def must_enrol(self, pool: Pool) -> bool:
        """Return whether the pool requires a second factor that this user does not have."""
        return self.login_method is LoginMethod.PASSWORD_ONLY and is_totp_required(pool)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginSecrets:
    """The NATS keys that store the TOTP enrolments and the LDAP bind passwords.

    Both are in the masters' secret store. They are None in simulations.
    """

    totp: KeyValue | None = None
    directory: KeyValue | None = None


class Accounts:
    """Authenticates users against all sources of accounts, and rate-limits failures.

    `users` are those of the password file. `directory` is the LDAP directory from this master's
    configuration, which is used only if the pool has none.
    """

    def __init__(
        self,
        users: Mapping[str, User],
        sources: Sources,
        directory: LdapDirectory | None = None,
        provider: OidcProvider | None = None,
        *,
        secrets: LoginSecrets = LoginSecrets(),
    ) -> None:
        self.provider = provider
        self.totp = TotpStore(secrets.totp, sources.now)
        self.bind_passwords = SecretMap(secrets.directory, str)
        self._users = users
        self._directory = directory
        self._now = sources.now
        self._limits = LoginRateLimiter()
        self._queue = LoginQueue()
        self._delayed_failures = 0
        # Maps the stored hash of each verified password to the password's HMAC.
        self._password_cache: OrderedDict[str, bytes] = OrderedDict()

    def is_in_password_file(self, name: str) -> bool:
        """Return whether the user is in the master's password file."""
        return name in self._users

    def file_users(self) -> list[str]:
        """Return the names of the users in the master's password file."""
        return list(self._users)

    def exists(self, name: str, pool: Pool) -> bool:
        """Return whether the name is a user in the password file or a subject of the pool."""
        return name in self._users or find_subject(pool, name) is not None

    def trust_address(self, name: str, address: str, pool: Pool) -> None:
        """Exempt an address from the per-user rate limit, if `name` is in the password file.

        Failed logins from other addresses then cannot lock the user out at this one.
        """
        if self.is_in_password_file(name):
            self._limits.record_success(_rate_limit_key(name, pool), address)

    async def authenticate(
        self,
        name: str,
        password: str,
        address: str,
        pool: Pool,
        *,
        for_session: bool = False,
        is_master_root: bool = False,
    ) -> Identity:
        """Verify a password or token and any second factor, and return the user's identity.

        The code is used up. Wrong credentials count towards the rate limit, and their rejection is
        delayed. A success makes the address a trusted one for this user.

        Args:
            name: the user name. A token is accepted with any name.
            password: a token, or a password that may be followed by a one-time or recovery code.
            address: the key under which the client's failures are rate-limited.
            for_session: also accept a recovery code, whose use the caller must record, and a user
                who has yet to enrol a second factor, whom the caller must restrict.
            is_master_root: the client has proved that it is root on a master's machine. A user of
                the password file then needs no code, and the failures of others cannot lock it out.

        Raises:
            SessionAuthenticationFailed: the user, password, code or token is wrong, the user has no
                role, the rate limit is exceeded, or an external service is unavailable.
        """
        loop = asyncio.get_running_loop()
        reject_at = loop.time() + FAILURE_DELAY_S
        # Tokens have no per-user limit, because they are accepted with any name and cannot be
        # guessed.
        limit_key = (
            ""
            if subject_uuid_in(password) or is_signed_token(password)
            else _rate_limit_key(name, pool)
        )
        is_exempt = is_master_root and self.is_in_password_file(name)
        if not (is_exempt or self._authenticate_token(password, pool)):
            self._check_rate_limit(limit_key, address, name=name)
        identity = self._authenticate_fast(name, password, pool)
        if identity is None and self.provider is not None and is_signed_token(password):
            identity = await self._authenticate_oidc(self.provider, password, pool)
        elif (
            identity is None
            and len(_password_candidates(password)[0][0]) <= PASSWORD_CHARACTERS_MAX
        ):
            identity = await self._authenticate_slow(name, password, address, pool)
        if identity is None:
            self._limits.record_failure(limit_key, address, loop.time())
            await self._delay_failure(reject_at)
            raise SessionAuthenticationFailed(name, "wrong user or password")
        if is_master_root and identity.is_from_file:
            identity = replace(identity, login_method=LoginMethod.MASTER_ROOT)
        try:
            identity = await self._verify_second_factor(identity, for_session=for_session)
        except CodeRejected as error:
            self._limits.record_failure(limit_key, address, loop.time())
            await self._delay_failure(reject_at)
            raise LoginRefused(name, str(error)) from error
        if identity.must_enrol(pool) and not for_session:
            raise LoginRefused(name, ENROLMENT_REQUIRED, LoginRefusal.ENROLMENT_REQUIRED)
        for each in (identity.name, *(identity.external.aliases if identity.external else ())):
            self._limits.record_success(_rate_limit_key(each, pool), address)
        return identity

    async def _verify_second_factor(self, identity: Identity, *, for_session: bool) -> Identity:
        """Verify and consume the user's code, if the account has a second factor.

        Returns the identity, with `recovery_codes_left` set if a recovery code was used.

        Raises:
            CodeRejected: the code is not valid, or is a recovery code without `for_session`.
            SessionAuthenticationFailed: the code is missing, or the secret store is unavailable.
        """
        is_waived = identity.login_method is LoginMethod.MASTER_ROOT and not identity.code
        if is_waived or not identity.enrolment:
            return identity
        if not identity.code:
            raise LoginRefused(identity.name, CODE_REQUIRED, LoginRefusal.CODE_REQUIRED)
        is_recovery = is_recovery_code(identity.code)
        if is_recovery and not for_session:
            raise CodeRejected("a recovery code is not accepted here: log in with it instead")
        try:
            remaining = await self.totp.consume(identity.enrolment, identity.code)
        except SecretStoreUnavailable as error:
            raise LoginRefused(identity.name, " ".join(error.parameters)) from error
        return replace(identity, recovery_codes_left=remaining) if is_recovery else identity

    def _check_rate_limit(self, key: str, address: str, *, name: str) -> None:
        """Raise SessionAuthenticationFailed if the user or the address has failed too many logins.

        `key` is the user's rate limit key. `name` is the user name for the error.
        """
        wait_s = self._limits.retry_after_s(key, address, asyncio.get_running_loop().time())
        if wait_s > 0:
            raise LoginRefused(name, f"too many failed attempts: try again in {wait_s:.0f} s")

    async def _delay_failure(self, deadline: float) -> None:
        """Sleep until `deadline` (the event loop's time), unless too many failures already wait."""
        # Delays are limited in number, so that password guessing cannot exhaust memory.
        if self._delayed_failures < DELAYED_FAILURES_MAX:
            self._delayed_failures += 1
            try:
                await asyncio.sleep(deadline - asyncio.get_running_loop().time())
            finally:
                self._delayed_failures -= 1

    def _authenticate_fast(self, name: str, password: str, pool: Pool) -> Identity | None:
        """Check the password file, API tokens and the password cache; None if nothing matches.

        Raises:
            SessionAuthenticationFailed: the matching subject has no role.
        """
        user = self._users.get(name)
        if user is not None and (identity := _file_identity(user, password, pool)):
            return identity
        if subject_uuid_in(password):
            return self._authenticate_token(password, pool)
        subject = None if user is not None else find_subject(pool, name)
        if subject is None or subject.credential not in self._password_cache:
            return None
        for candidate, code in _password_candidates(password):
            if hmac.compare_digest(self._password_cache[subject.credential], _digest(candidate)):
                return _password_identity(subject, code)
        return None

    def _authenticate_token(self, password: str, pool: Pool) -> Identity | None:
        """Return the identity for an API token, or None if it is unknown, wrong or expired."""
        ref = pool.uuids.get(("subject", subject_uuid_in(password)), "")
        token = pool.subjects.get(SubjectRef(ref))
        if token is None or not token.is_token or not verify_token(password, token.credential):
            return None
        valid_until = datetime_from_us(token.valid_until_us)
        return _subject_identity(token, valid_until) if self._now() < valid_until else None

    async def _authenticate_slow(
        self, name: str, password: str, address: str, pool: Pool
    ) -> Identity | None:
        """Wait in the login queue, and check the password by LDAP or by its scrypt hash.

        LDAP is used only for names without a local password. Returns None if the user or the
        password is wrong.

        Raises:
            SessionAuthenticationFailed: the queue is full, the rate limit is exceeded, the
                directory is unavailable, or the user has no role.
        """
        subject = None if self.is_in_password_file(name) else find_subject(pool, name)
        has_password = subject is not None and bool(subject.credential)
        key = _rate_limit_key(name, pool)
        is_known = self._limits.is_trusted(key, address)
        try:
            async with self._queue.enter(address, is_known=is_known) as hash_lock:
                if not (has_password or self.is_in_password_file(name)):
                    self._check_rate_limit(key, address, name=name)
                    identity = await self._authenticate_ldap(name, password, pool)
                    if identity is not None:
                        return identity
                async with hash_lock:
                    # The logins ahead in the queue may have reached the rate limit, or cached the
                    # same password.
                    self._check_rate_limit(key, address, name=name)
                    return self._authenticate_fast(
                        name, password, pool
                    ) or await self._verify_password_hash(subject, password)
        except QueueFull as error:
            text = "too many logins are in progress: try again"
            raise LoginRefused(name, text) from error

    async def _verify_password_hash(
        self, subject: Subject | None, password: str
    ) -> Identity | None:
        """Check a subject's password with scrypt, and cache it if it is correct; else None.

        Without a subject that has a password, a dummy hash is checked, which takes equally long.
        """
        has_password = subject is not None and subject.credential and not subject.is_token
        credential = subject.credential if subject is not None and has_password else DUMMY_HASH
        # Every candidate is hashed for every user, so that the timing does not reveal who has a
        # second factor.
        for candidate, code in _password_candidates(password):
            is_correct = await asyncio.to_thread(verify_password, candidate, credential)
            if subject is not None and has_password and is_correct:
                self._password_cache[subject.credential] = _digest(candidate)
                evict_oldest(self._password_cache, PASSWORD_CACHE_MAX)
                return _password_identity(subject, code)
        return None

    async def _authenticate_ldap(self, name: str, password: str, pool: Pool) -> Identity | None:
        """Check a password with the pool's LDAP directory, or else with this master's own.

        Returns None if there is no directory, the credentials are wrong, or the pool's directory
        was reconfigured meanwhile.

        Raises:
            SessionAuthenticationFailed: the directory or its bind password is unavailable, the user
                has no role, or a local account has the same name.
        """
        config = directory_of(pool)
        try:
            directory = await self._pool_directory(config, name) if config else self._directory
            name = unicodedata.normalize("NFKC", name)
            user = await directory.authenticate(name, password) if directory else None
        except (DirectoryUnavailable, SecretStoreUnavailable) as error:
            text = "the directory does not respond: try again"
            raise LoginRefused(name, text) from error
        if user is None or config != directory_of(pool):
            return None
        return replace(self._external_identity(user, pool), login_method=LoginMethod.DIRECTORY)

    async def _pool_directory(self, config: DirectoryConfig, name: str) -> LdapDirectory:
        """Return a client for the pool's LDAP directory, with the stored bind password, if any.

        Raises:
            SessionAuthenticationFailed: the bind password is lost. `name` is the user for this
                error.
        """
        if not config.bind_password_id:
            return LdapDirectory(config)
        password = (await self.bind_passwords.read()).get(config.bind_password_id)
        if password is None:
            raise LoginRefused(
                name,
                "the pool's password for the directory is lost, for example by a restore of the"
                " pool: ask an administrator to run `vmpool directory enable` again",
            )
        return LdapDirectory(config, password)

    async def _authenticate_oidc(
        self, provider: OidcProvider, token: str, pool: Pool
    ) -> Identity | None:
        """Return the identity for an OpenID Connect ID token, or None if the token is invalid.

        Raises:
            SessionAuthenticationFailed: the provider does not respond, the user has no role, or a
                local account has the same name.
        """
        try:
            user = await provider.verify_token(token)
        except ProviderUnavailable as error:
            text = "the identity provider does not respond: try again"
            raise LoginRefused("", text) from error
        return None if user is None else self._external_identity(user, pool)

    def _external_identity(self, user: ExternalUser, pool: Pool) -> Identity:
        """Return an external user's identity, with the highest role of the matching subjects.

        It expires after EXTERNAL_SESSION_LIFETIME. The errors are those of `match_subjects`.
        """
        name, subjects = match_subjects(user, pool, self._users)
        matches = [(role, subject) for subject in subjects for role in subject.roles]
        highest_role = highest(role for role, _ in matches)
        assert highest_role is not None
        return Identity(
            name=name,
            role=highest_role,
            grants=effective_scoped_grants(
                tuple(Grant(role, subject.scope) for role, subject in matches)
            ),
            subjects=tuple(subject.ref for _, subject in matches),
            subject=next(subject.ref for role, subject in matches if role is highest_role),
            valid_until=self._now() + EXTERNAL_SESSION_LIFETIME,
            external=user,
        )


def _password_candidates(text: str) -> list[tuple[str, str]]:
    """Return each way to split the text into (password, code), where the code may be "".

    There can be two ways, because a password may itself end in six digits.
    """
    split = split_code(text)
    return [split, (text, "")] if split else [(text, "")]


def _file_identity(user: User, text: str, pool: Pool) -> Identity | None:
    """Return the identity of a user of the password file, or None if the password is wrong.

    A code may follow the password if the user has a second factor. The code is not verified yet.
    """
    enrolment = file_enrolment(pool, user.name)
    is_password_only = not enrolment and user.role is not Role.REPLICATOR
    for password, code in _password_candidates(text):
        if hmac.compare_digest(user.digest, _digest(password)) and (enrolment or not code):
            return Identity(
                name=user.name,
                role=user.role,
                login_method=LoginMethod.PASSWORD_ONLY if is_password_only else LoginMethod.OTHER,
                code=code,
                enrolment=enrolment,
                is_from_file=True,
            )
    return None


def _password_identity(subject: Subject, code: str) -> Identity | None:
    """Return the identity for a correct local password. The code is not verified yet.

    The result is None if a code was given although the account has no second factor.
    """
    if code and not subject.totp_enrolment:
        return None
    is_password_only = not subject.totp_enrolment and not is_exempt(subject)
    method = LoginMethod.PASSWORD_ONLY if is_password_only else LoginMethod.OTHER
    return replace(
        _subject_identity(subject),
        login_method=method,
        account=subject,
        code=code,
        enrolment=subject.totp_enrolment,
    )


def _rate_limit_key(name: str, pool: Pool) -> str:
    """Return the key under which a user's failures count, whatever the spelling and the domain.

    Local accounts are treated alike, so that the limit does not reveal which names are local.
    """
    config, name = directory_of(pool), normalize_ldap_name(name)
    return (
        split_domain(name)[1].strip() if config and config.auth_type is DirectoryType.AD else name
    )


def _subject_identity(subject: Subject, valid_until: datetime | None = None) -> Identity:
    """Return the identity of a local account or API token.

    Raises:
        SessionAuthenticationFailed: the subject has no role.
    """
    name, role = subject.config.subject_identifier, highest(subject.roles)
    if role is None:
        raise LoginRefused(name, "has no role in this pool")
    return Identity(
        name=name,
        role=role,
        grants=effective_scoped_grants((Grant(role, subject.scope),)),
        subjects=(subject.ref,),
        subject=subject.ref,
        valid_until=valid_until,
        has_outdated_hash=not subject.is_token and is_outdated(subject.credential),
    )
