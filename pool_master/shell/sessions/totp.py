"""Verifies one-time codes (RFC 6238) and recovery codes.

A code must be accepted only once, and guessing must stay slow, on every master. Therefore the
secret, the last accepted time step, the hashes of the unused recovery codes and the failure count
are one entry in the masters' secret store, and each verification updates it by compare-and-set
before it reports the result. Of two masters that verify the same code, one has to read again.

The event log has only the enrolment's ID. If the store has no entry with that ID, as after a
restore from the log, the user cannot log in until an administrator resets the second factor.

The response to a correct password without its code reveals that the password is correct, so
`LoginCodeRequested` is recorded at once, without an alert. A client that logs in automatically
needs a token, or an account marked for automation.
"""

import asyncio
import base64
import hashlib
import hmac
import secrets
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from pool_master.core.api.accounts.totp import enrolments_in_use
from pool_master.core.state.pool import Pool
from pool_master.shell.sessions.secret_store import SecretMap, SecretStoreUnavailable
from shared.messaging.bus import KeyValue
from shared.schedules.time_zones import format_time
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.totp import CODE_PATTERN

STEP_S: Final = 30
# The clocks of the master and the authenticator may differ by this many steps.
SKEW_STEPS: Final = 1
RECOVERY_CODES: Final = 10
# A token bucket. An attacker who knows the password succeeds with a probability of 0.03 % a day.
FAILURE_BURST: Final = 10
FAILURE_INTERVAL_S: Final = 900
# An entry takes about 500 bytes, and a message on the bus at most 1 MB.
ENROLMENTS_MAX: Final = 1_500
# An entry is stored before its event, so a recent one is not an orphan even if the log lacks it.
ORPHAN_GRACE_PERIOD_S: Final = 3_600
SECRET_LOST: Final = (
    "the secret of this account's second factor is lost, for example by a restore of the pool:"  # noqa: S105
    " ask an administrator to run `sudo vmpool totp reset` for the account on a master"
)


class CodeRejected(Exception):
    """A one-time or recovery code was rejected. The message has the reason and advice."""


class Enrolment(Struct, frozen=True, kw_only=True):
    """One user's second factor. Times are seconds since 1970.

    `failures_expire_s` is when all recorded failures will have drained from the token bucket.
    """

    secret: str
    created_s: int
    last_step: int
    recovery_hashes: tuple[str, ...]
    failures_expire_s: int = 0


def split_code(text: str) -> tuple[str, str] | None:
    """Split a text into the password and its trailing one-time or recovery code.

    The result is None if the text has no such code, or consists only of a code.
    """
    match = CODE_PATTERN.search(text)
    return (text[: match.start()], match[0]) if match and match.start() else None


def is_recovery_code(code: str) -> bool:
    """Return whether a code from `split_code` is a recovery code."""
    return "-" in code


def new_secret(user: str, issuer: str) -> dict[str, str]:
    """Return a new secret in three forms: `secret` (base32), `uri` and `qr_code` (a data: URI)."""
    import pyotp  # noqa: PLC0415 - most pools never need these
    import segno  # noqa: PLC0415

    secret = pyotp.random_base32()
    # A colon separates the two names in the URI, and a QR code has a limited capacity.
    user, issuer = (name.replace(":", " ")[:40] for name in (user, issuer))
    uri = pyotp.TOTP(secret).provisioning_uri(user, issuer_name=issuer)
    return {"secret": secret, "uri": uri, "qr_code": segno.make(uri).png_data_uri(scale=4)}


def matching_step(secret: str, code: str, now: datetime) -> int | None:
    """Return the time step near `now` for which the code is correct, or None."""
    import pyotp  # noqa: PLC0415

    generator, current = pyotp.TOTP(secret), int(now.timestamp()) // STEP_S
    # Newest first: a code that happens to match two steps must use up both.
    for step in range(current + SKEW_STEPS, current - SKEW_STEPS - 1, -1):
        if hmac.compare_digest(
            generator.generate_otp(step).encode(), code.encode(errors="replace")
        ):
            return step
    return None


def clock_advice(now: datetime) -> str:
    """Return the advice for a wrong code, whose usual cause is a wrong clock."""
    return (
        f"Check the clock of your authenticator: the master's is {format_time(now, seconds=True)}"
    )


class TotpStore:
    """The TOTP enrolments of all users, in the masters' secret store.

    Its methods raise SecretStoreUnavailable unless stated otherwise.
    """

    def __init__(self, key: KeyValue | None, now: Callable[[], datetime]) -> None:
        self._entries = SecretMap(key, Enrolment)
        self._now = now
        # Only avoids conflicts within this master; compare-and-set provides the safety.
        self._lock = asyncio.Lock()

    async def add(self, enrolment: str, secret: str, *, step: int, pool: Pool) -> list[str]:
        """Store a confirmed enrolment, and return its new recovery codes.

        Args:
            enrolment: the enrolment's ID.
            step: the time step of the code that confirmed it, which cannot be used again.
            pool: entries that none of its users has are deleted after ORPHAN_GRACE_PERIOD_S.

        Raises:
            OperationNotAllowed: the store is full.
        """
        codes = [_new_recovery_code() for _ in range(RECOVERY_CODES)]
        now_s, hashes = int(self._now().timestamp()), tuple(map(_hash, codes))
        entry = Enrolment(secret=secret, created_s=now_s, last_step=step, recovery_hashes=hashes)

        def insert(entries: dict[str, Enrolment]) -> None:
            used = enrolments_in_use(pool)
            for id_, other in list(entries.items()):
                if id_ not in used and now_s - other.created_s > ORPHAN_GRACE_PERIOD_S:
                    del entries[id_]
            if len(entries) >= ENROLMENTS_MAX:
                text = f"{ENROLMENTS_MAX} users have a second factor, which is the limit"
                raise OperationNotAllowed(f"{text}: remove unused accounts")
            entries[enrolment] = entry

        async with self._lock:
            await self._entries.update(insert)
        return codes

    async def stored_ids(self) -> set[str]:
        """Return the IDs of all enrolments whose secrets are stored."""
        return {*await self._entries.read()}

    async def discard(self, enrolment: str) -> None:
        """Delete an unused enrolment by ID. If the store is unavailable, a later `add` deletes it."""
        with suppress(SecretStoreUnavailable):
            await self._entries.update(lambda entries: entries.pop(enrolment, None))

    async def consume(self, enrolment: str, code: str) -> int:
        """Verify a code, make it unusable, and return the number of recovery codes that remain.

        `code` is a one-time or recovery code. A wrong one-time code counts towards the enrolment's
        rate limit.

        Raises:
            CodeRejected: the code is wrong or used, too many were wrong, or the secret is lost.
        """

        def verify(entries: dict[str, Enrolment]) -> tuple[str, int]:
            if enrolment not in entries:
                return SECRET_LOST, 0
            check = _use_recovery_code if is_recovery_code(code) else self._use_code
            entries[enrolment], rejection = check(entries[enrolment], code)
            return rejection, len(entries[enrolment].recovery_hashes)

        async with self._lock:
            rejection, remaining = await self._entries.update(verify)
        if rejection:
            raise CodeRejected(rejection)
        return remaining

    def _use_code(self, entry: Enrolment, code: str) -> tuple[Enrolment, str]:
        """Check a one-time code, and return the updated enrolment and the reason for a rejection.

        The reason is "" if the code is accepted, which makes it unusable. A wrong code counts
        toward the enrolment's rate limit. Nothing is stored here.
        """
        now = self._now()
        now_s = int(now.timestamp())
        # The upper bound keeps a clock that was set back from extending the wait.
        debt_s = min(max(entry.failures_expire_s - now_s, 0), FAILURE_BURST * FAILURE_INTERVAL_S)
        if debt_s:
            entry = replace(entry, failures_expire_s=now_s + debt_s)
        if (wait_s := debt_s - (FAILURE_BURST - 1) * FAILURE_INTERVAL_S) > 0:
            return entry, f"too many wrong codes: try again in {wait_s} s, or use a recovery code"
        step = matching_step(entry.secret, code, now)
        if step is None:
            entry = replace(entry, failures_expire_s=now_s + debt_s + FAILURE_INTERVAL_S)
            return entry, f"the one-time code is wrong. {clock_advice(now)}"
        if step <= entry.last_step:
            return entry, "this one-time code, or a later one, was already used: wait for the next"
        return replace(entry, last_step=step), ""


def _use_recovery_code(entry: Enrolment, code: str) -> tuple[Enrolment, str]:
    """Return the entry without the recovery code, and the reason if the code is rejected.

    A recovery code has 80 random bits, so it needs no rate limit of its own and no clock.
    """
    code_hash = _hash(code)
    unused = tuple(
        each for each in entry.recovery_hashes if not hmac.compare_digest(each, code_hash)
    )
    if unused == entry.recovery_hashes:
        return entry, "the recovery code is wrong or was already used: try another one"
    return replace(entry, recovery_hashes=unused), ""


def _new_recovery_code() -> str:
    text = base64.b32encode(secrets.token_bytes(10)).decode().lower()
    return "-".join(text[start : start + 4] for start in range(0, len(text), 4))


def _hash(recovery_code: str) -> str:
    return hashlib.sha256(recovery_code.lower().encode()).hexdigest()[:32]
