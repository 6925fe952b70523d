"""Applies events about the pool itself: its creation, its leader and its TLS certificate."""

from pool_master.core.apply.applies import applies
from pool_master.core.apply.load import await_reports_to_new_leader
from pool_master.core.apply.sr_access import reset_working_access
from pool_master.core.log import events as ev
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.pool_record import Certificate, PoolRecord, TlsCertificate, host_part_of
from pool_master.core.state.storage import Sm
from pool_master.core.state.with_changes import with_changes
from shared.storage.sr_types import SR_TYPES
from shared.xenapi.refs import NULL_HOST, CertificateRef, HostRef, SmRef, derive, derive_ref


@applies
def _(pool: Pool, event: ev.PoolCreated, _recorded: ev.RecordedEvent) -> Touched:
    record = PoolRecord(ref=event.pool, uuid=event.uuid, name_label=event.name_label)
    return pool.put(record) + _consoles(pool)


@applies
def _(pool: Pool, event: ev.MasterElected, recorded: ev.RecordedEvent) -> Touched:
    pool.term = event.term
    pool.master = event.master
    pool.master_address = event.address
    pool.master_url = event.url
    await_reports_to_new_leader(pool, recorded)
    for host in pool.hosts:  # Without a leader, an outage of the array may have gone unrecorded.
        reset_working_access(pool, host, recorded)
    if event.is_takeover:
        _mark_tasks_taken_over(pool)
    touched = (
        update_master_host(pool) + _set_certificate(pool, event.certificate) + _add_sr_types(pool)
    )
    return [*touched, *(("pool", record) for record in pool.pools), *_consoles(pool)]


@applies
def _(pool: Pool, event: ev.CertificateRenewed, _recorded: ev.RecordedEvent) -> Touched:
    return _set_certificate(pool, event.certificate)


def _consoles(pool: Pool) -> Touched:
    """Return all consoles as touched, because their locations contain the leader's address."""
    return [("console", console) for console in pool.consoles]


def _mark_tasks_taken_over(pool: Pool) -> None:
    """Set `taken_over` to the current term on the tasks of all operations in flight.

    This records that the former leader no longer responds to the clients that wait for them.
    """
    for ref in pool.operations:
        if (task := pool.tasks.get(ref)) is not None:
            pool.put(with_changes(task, taken_over=pool.term))


def update_master_host(pool: Pool) -> Touched:
    """Update `pool.master`, which XenAPI requires to refer to a host.

    The host on the leader's machine is preferred. Without one, a live host is chosen if possible.
    """
    for record in pool.pools.values():
        master = _choose_master_host(pool, record.master)
        if master != record.master:
            touched = pool.put(with_changes(record, master=master))
            # The API's certificate is shown as the master's.
            moved = [("host", record.master), ("host", master)] if pool.certificates else []
            return [*touched, *moved, *_certificates(pool)]
    return []


def _choose_master_host(pool: Pool, current: HostRef) -> HostRef:
    """Return the host to show as `pool.master`, or NULL_HOST if the pool has no hosts.

    The host on the leader's machine is preferred, even if it is not live, then a live host, then
    any host. Among equal candidates, `current`, the host that is shown now, is preferred.
    """
    machine, live = host_part_of(pool.master_address), list[HostRef]()
    for host in pool.hosts.values():
        if machine and machine in {host.address, host.hostname}:
            return host.ref
        if pool.host_metrics[host.metrics].live:
            live.append(host.ref)
    candidates = live or [*pool.hosts] or [NULL_HOST]
    return current if current in candidates else candidates[0]


def _certificates(pool: Pool) -> Touched:
    return [("Certificate", ref) for ref in pool.certificates]


def _set_certificate(pool: Pool, certificate: TlsCertificate | None) -> Touched:
    """Replace the Certificate record with the leader's certificate; None deletes the record."""
    if [known.config for known in pool.certificates.values()] == (
        [certificate] if certificate else []
    ):
        return []
    touched = _certificates(pool)
    for old in list(pool.certificates):
        pool.drop("Certificate", old)
    if certificate is not None:
        identity, purpose = certificate.fingerprint_sha256, "Certificate"
        created = Certificate(
            ref=CertificateRef(derive_ref(identity, purpose)),
            uuid=derive(identity, purpose),
            config=certificate,
        )
        pool.put(created)
    masters = [("host", record.master) for record in pool.pools.values()]
    return [*touched, *_certificates(pool), *masters]


def _add_sr_types(pool: Pool) -> Touched:
    """Add an SM record for each SR type of this version that has none yet.

    Adding an SR type changes the effect of old events, so it requires raising SAVEPOINT_SCHEMA.
    """
    known = {sm.type for sm in pool.sms.values()}
    touched: Touched = []
    for name in SR_TYPES:
        if name not in known:
            sm = Sm(ref=SmRef(derive_ref(name, "SM")), uuid=derive(name, "SM"), type=name)
            touched += pool.put(sm)
    return touched
