"""Detects that a user's account has changed since the user was granted something."""

from collections.abc import Iterable, Mapping
from hashlib import sha256

from pool_master.core.state.pool import Pool
from shared.xenapi.refs import SubjectRef


def subject_digests(pool: Pool, refs: Iterable[SubjectRef]) -> dict[SubjectRef, str]:
    """Return a digest of each subject's roles, scope and credentials; "" for a removed subject."""
    return {ref: _digest(pool, ref) for ref in refs}


def changed_subjects(pool: Pool, digests: Mapping[SubjectRef, str]) -> list[SubjectRef]:
    """Return the subjects that were changed or removed since `subject_digests` gave `digests`."""
    return [ref for ref, digest in digests.items() if digest != _digest(pool, ref)]


def _digest(pool: Pool, ref: SubjectRef) -> str:
    subject = pool.subjects.get(ref)
    if subject is None:
        return ""
    parts = (",".join(subject.roles), subject.credential, *subject.scope)
    if subject.totp_enrolment or subject.is_service_account:
        parts += (subject.totp_enrolment, str(subject.is_service_account))
    return sha256("\n".join(parts).encode()).hexdigest()
