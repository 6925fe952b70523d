"""Signs the values that the pool leaves on hosts and SRs to recognize older state (I61).

Problem: a value that is ahead of the event log shows that the log was rewound, and the pool then
starts nothing until it has verified itself. One bad host must not be able to cause that.

Mechanism: the leader signs each such value with an HMAC. The key is in the event log, so every
older copy of the log can verify later values, also after a restore without the secret store.

Safety: hosts never receive the key, and `without_secrets` removes it from all output of the log.
"""

import hmac

from pool_master.core.state.pool import Pool
from shared.protocol.codec import encode


def sign(pool: Pool, purpose: str, *values: str | int | bytes) -> str:
    """Return the pool's signature of the values, or "" if the pool has no key yet.

    `purpose` names the kind of value, so that a signature is not valid for another kind.
    """
    key = pool.record.log_key
    return hmac.digest(key.encode(), encode((purpose, *values)), "sha256").hex() if key else ""


def is_authentic(
    pool: Pool, signature: str, purpose: str, *values: str | int | bytes, digits: int | None = None
) -> bool:
    """Return whether this pool has signed the values, in this history of its log or another.

    `digits` is the length to which this kind of signature is cut, if any.
    """
    expected = sign(pool, purpose, *values)[:digits]
    return bool(expected) and hmac.compare_digest(signature.encode(), expected.encode())


def is_before_restore(pool: Pool, term: int) -> bool:
    """Return whether a value of this term predates the last restore, which has accounted for it."""
    return term < pool.record.restore_term
