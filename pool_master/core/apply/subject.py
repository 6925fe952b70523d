"""Applies events about subjects; sign-ins change nothing."""

from pool_master.core.apply.applies import applies, applies_shapeless
from pool_master.core.log import subject_events as sev
from pool_master.core.log.events import Recorded
from pool_master.core.state.changed import changed
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.subject import Subject
from shared.protocol.fields import made_of


@applies
def _(pool: Pool, event: sev.SubjectCreated, _recorded: Recorded) -> Touched:
    subject = made_of(Subject, event, ref=event.subject)
    return pool.put(subject)


@applies
def _(pool: Pool, event: sev.SubjectDestroyed, _recorded: Recorded) -> Touched:
    return pool.drop("subject", event.subject)


@applies
def _(pool: Pool, event: sev.SubjectRolesSet, _recorded: Recorded, subject: Subject) -> Touched:
    return pool.put(changed(subject, roles=event.roles))


@applies
def _(pool: Pool, event: sev.SubjectScopeSet, _recorded: Recorded, subject: Subject) -> Touched:
    return pool.put(changed(subject, scope=event.scope))


@applies
def _(pool: Pool, event: sev.SubjectPasswordSet, _recorded: Recorded, subject: Subject) -> Touched:
    return pool.put(changed(subject, credential=event.credential))


@applies_shapeless
def _(_pool: Pool, _event: sev.SignInEvent, _recorded: Recorded) -> Touched:
    return []
