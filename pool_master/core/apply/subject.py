"""Applies events about subjects and login settings. Login events do not change the state."""

from pool_master.core.apply.applies import applies
from pool_master.core.log import subject_events as sev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.subject import Subject
from pool_master.core.state.with_changes import with_changes
from shared.protocol.fields import struct_from


@applies
def _(pool: Pool, event: sev.SubjectCreated, _recorded: RecordedEvent) -> Touched:
    subject = struct_from(Subject, event, ref=event.subject)
    return pool.put(subject)


@applies
def _(pool: Pool, event: sev.SubjectDestroyed, _recorded: RecordedEvent) -> Touched:
    return pool.drop("subject", event.subject)


@applies
def _(
    pool: Pool, event: sev.SubjectRolesSet, _recorded: RecordedEvent, subject: Subject
) -> Touched:
    return pool.put(with_changes(subject, roles=event.roles))


@applies
def _(
    pool: Pool, event: sev.SubjectScopeSet, _recorded: RecordedEvent, subject: Subject
) -> Touched:
    return pool.put(with_changes(subject, scope=event.scope))


@applies
def _(
    pool: Pool, event: sev.SubjectPasswordSet, _recorded: RecordedEvent, subject: Subject
) -> Touched:
    return pool.put(with_changes(subject, credential=event.credential))


@applies
def _(
    pool: Pool, event: sev.SubjectTotpEnrolled, _recorded: RecordedEvent, subject: Subject
) -> Touched:
    return pool.put(with_changes(subject, totp_enrolment=event.enrolment))


@applies
def _(
    pool: Pool, _event: sev.SubjectTotpReset, _recorded: RecordedEvent, subject: Subject
) -> Touched:
    return pool.put(with_changes(subject, totp_enrolment=""))


@applies
def _(
    pool: Pool, event: sev.SubjectServiceAccountSet, _recorded: RecordedEvent, subject: Subject
) -> Touched:
    return pool.put(with_changes(subject, is_service_account=event.is_service_account))


@applies
def _(pool: Pool, event: sev.PasswordFileTotpEnrolled, _recorded: RecordedEvent) -> Touched:
    enrolments = pool.record.file_enrolments | {event.user: event.enrolment}
    return pool.put(with_changes(pool.record, file_enrolments=enrolments))


@applies
def _(pool: Pool, event: sev.PasswordFileTotpReset, _recorded: RecordedEvent) -> Touched:
    others = {user: x for user, x in pool.record.file_enrolments.items() if user != event.user}
    return pool.put(with_changes(pool.record, file_enrolments=others))


@applies
def _(pool: Pool, event: sev.TotpPolicySet, _recorded: RecordedEvent) -> Touched:
    return pool.put(with_changes(pool.record, totp_required=event.is_required))


@applies
def _(pool: Pool, event: sev.DirectoryConfigured, _recorded: RecordedEvent) -> Touched:
    return _set_directory(pool, event.config)


@applies
def _(pool: Pool, _event: sev.DirectoryRemoved, _recorded: RecordedEvent) -> Touched:
    return _set_directory(pool, None)


def _set_directory(pool: Pool, config: DirectoryConfig | None) -> Touched:
    """Set or clear the pool's LDAP directory, and touch all hosts, whose records show it."""
    touched = pool.put(with_changes(pool.record, directory=config))
    return [*touched, *(("host", host) for host in pool.hosts)]


@applies
def _(_pool: Pool, _event: sev.SignInEvent, _recorded: RecordedEvent) -> Touched:
    return []
