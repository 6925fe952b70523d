"""The report of a pool restore: what the pool has adopted, and what needs a person.

See docs/design/event-log.md#disks-after-a-restore.
"""

import shlex
from collections.abc import Iterator
from itertools import islice
from typing import Final

from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.image_candidates import (
    DISKS_BY_LINEAGE,
    DISKS_BY_RESULT,
    UNCOMPARED_SRS,
    UNREADABLE_DISKS,
    UNVERIFIED_DISKS,
    assess,
    awaited_srs,
    guest_disks,
    guests_with_images,
    is_auxiliary,
    is_compared,
    is_unreadable,
    may_be_unknown_base,
    open_images,
    owners_of,
    unscanned_srs,
)
from pool_master.core.rules.networks.vifs import hosts_with_network
from pool_master.core.rules.storage.disks import disks_of, layers_of, vbds_of_vdi, vdi_in
from pool_master.core.rules.storage.lineage import lineage_of, was_created_as_replica
from pool_master.core.rules.storage.merges import disk_name
from pool_master.core.schema.datamodel import StringMap, query
from pool_master.core.schema.units import format_size
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import RestoreResult, Sr, Vdi
from pool_master.core.storage.departures import departed_vms
from shared.alerts import catalog
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import PbdRef
from shared.xenapi.restore_report import ENTRIES_MAX, EntryKind

CANDIDATES_LISTED_MAX: Final = 5
_MISSING_DISKS: Final = Index[Vdi]("vdis", lambda x: x.missing and not x.is_incomplete)

Entry = tuple[EntryKind, str, str]


@call(query, of="pool")
def get_restore_report(pool: Pool) -> tuple[StringMap, ...]:
    """vmpool extension: return the state of the disks and guests after the last pool restore.

    Each entry has the keys kind (cause, waiting, decision, security, adopted or leftover), uuid and
    text. At most 500 entries of each kind are returned. After a restore of the event log, every
    call that needs the content of a disk fails with VDI_NOT_AVAILABLE, until the pool has verified
    that disk's image. See docs/how-to/runbook/restore.md#read-the-report.
    """
    sources = (
        ((EntryKind.CAUSE, x.uuid, x.body) for x in active_alerts(pool, catalog.POOL_LOG_REWOUND)),
        _waits(pool),
        _decisions(pool),
        _missing_networks(pool),
        _security_alerts(pool),
        _adoptions(pool),
        _leftovers(pool),
    )
    return tuple(
        {"kind": kind.value, "uuid": uuid, "text": text}
        for entries in sources
        for kind, uuid, text in islice(entries, ENTRIES_MAX)
    )


def _waits(pool: Pool) -> Iterator[Entry]:
    for host in (pool.hosts[ref] for ref in pool.unconfirmed_hosts if ref in pool.hosts):
        text = f"The pool is waiting for the guests of the host {host.name_label}."
        if host.is_silent_since_restore:
            text = (
                f"The host {host.name_label} does not respond. If it is running, run `vmpool pool "
                "find ADDRESS` there, with the address of a master. If it is permanently off, run "
                f"`vmpool host declare-dead {shlex.quote(host.name_label)} --reason WHY`."
            )
        yield EntryKind.WAITING, host.uuid, text
    if pool.unconfirmed_hosts:
        return
    for sr in awaited_srs(pool):
        yield EntryKind.WAITING, sr.uuid, f"The SR {_sr_name(pool, sr)} is being scanned."
    held = open_images(pool)
    for disk in UNVERIFIED_DISKS.find(pool):
        if disk.ref in held or not is_compared(pool, disk) or may_be_unknown_base(pool, disk):
            continue
        if is_auxiliary(pool, disk) or not assess(pool, disk).doubt:
            yield EntryKind.WAITING, "", "The disks are being verified."
            return
    for uuid, images in guests_with_images(pool).items():
        if (vm := pool.vm_of_uuid(uuid)) and guest_disks(pool, vm, images) is not None:
            yield EntryKind.WAITING, "", "The disks of the running VMs are being verified."
            return


def _decisions(pool: Pool) -> Iterator[Entry]:
    if pool.unconfirmed_hosts or awaited_srs(pool):
        return
    for sr in UNCOMPARED_SRS.find(pool):
        assert sr.comparison is not None
        why = sr.comparison.error or "no live host has access to it"
        text = (
            f"The SR {_sr_name(pool, sr)} has not been scanned: {why}. Its disks cannot be used. The "
            "pool scans it as soon as it can. If the SR is lost, see docs/how-to/runbook/restore.md."
        )
        if sr.comparison.is_awaited:
            text += (
                " Halted VMs in other SRs wait for it too. If none has moved or failed over to it "
                f"since the pool backup, run `vmpool sr-stop-waiting uuid={sr.uuid}`."
            )
        yield EntryKind.DECISION, sr.uuid, text
    yield from _unreadable_disks(pool)
    yield from ((EntryKind.DECISION, vm.uuid, text) for vm, text in departed_vms(pool))
    for host in pool.hosts.values():
        for uuid in (x for x in host.guest_images if pool.vm_of_uuid(x) is None):
            text = (
                f"The guest {uuid} on {host.name_label} was created after the pool backup. Run "
                f"`vmpool host adopt {shlex.quote(host.name_label)} --vm {uuid}` to make it a VM again. If that is "
                "refused, shut the guest down, and attach its disks to a new VM."
            )
            yield EntryKind.DECISION, uuid, text
    held = open_images(pool)
    for disk in UNVERIFIED_DISKS.find(pool):
        if not is_auxiliary(pool, disk) and (
            text := describe_decision(pool, disk, is_held=disk.ref in held)
        ):
            yield EntryKind.DECISION, disk.uuid, text


def _unreadable_disks(pool: Pool) -> Iterator[Entry]:
    for sr in pool.srs.values():
        for disk in UNREADABLE_DISKS.find(pool, sr.ref):
            text = (
                f"The image {disk.location} in {_sr_name(pool, sr)}, or one of its base images, was "
                "unreadable. The SR's found disks are blocked, and its older images are not merged, "
                f"because it may depend on them. Repair it, and run `vmpool sr scan {sr.uuid}`. If "
                "this entry remains, run `vmpool pool-declare-rewound`. If its data is not needed, "
                f"run `vmpool vdi destroy {disk.uuid}`."
            )
            yield EntryKind.DECISION, disk.uuid, text


def _missing_networks(pool: Pool) -> Iterator[Entry]:
    """Yield the networks of VMs whose bridges were only on the machines that the pool has lost."""
    if not pool.record.restore_id or not any(map(pool.is_reachable, pool.hosts)):
        return
    for network in pool.networks.values():
        is_used = bool(pool.linked_refs("network.VIFs", network.ref))
        if is_used and not network.config.managed and not hosts_with_network(pool, network.ref):
            text = (
                f"No host has the network '{network.config.name_label}', so its VMs cannot start. "
                f"Run `vmpool network bridge --name {shlex.quote(network.config.bridge)}` as root on each "
                "host, with `--interface` unless it has the default route, and wait a minute."
            )
            yield EntryKind.DECISION, network.uuid, text


def describe_decision(pool: Pool, disk: Vdi, *, is_held: bool) -> str:
    """Return the text that asks a person to choose the image of an unverified disk.

    `is_held` means that the disk is one of `open_images`. The text is "" if there is nothing to
    choose, because the disk only waits for its guest's verification or for the scan of its SR.
    """
    candidates, doubt, _ = assess(pool, disk)
    doubt = _guest_doubt(pool, disk) if is_held else doubt
    if not doubt or not (is_held or candidates or is_compared(pool, disk)):
        return ""
    sentences = [f"After a restore, the {disk_name(pool, disk)} cannot be used: {doubt}."]
    if unscanned_srs(pool):
        sentences.append("`vmpool pool restore-report` names the SRs that have not been scanned.")
    is_gone = disk.missing and not (disk.is_incomplete or is_unreadable(disk))
    if is_gone or is_held:
        sentences.append(
            "If it has moved to an SR that is newer than the backup, reattach that SR."
        )
    if is_gone and not is_held:
        owners = (vm for vm in owners_of(pool, disk) if not vm.is_a_snapshot)
        users = (vm for vm in owners if vm.power_state is not PowerState.HALTED)
        stops = "".join(f"`vmpool vm poweroff {vm.uuid}` and " for vm in users)
        sentences.append(f"If it was deleted, run {stops}`vmpool vdi destroy {disk.uuid}`.")
    if candidates:
        texts = [_describe_candidate(pool, disk, x) for x in candidates[:CANDIDATES_LISTED_MAX]]
        others = ["and other found disks"] if len(candidates) > len(texts) else []
        sentences.append(
            f"To continue with an image, run `vmpool vdi choose {disk.uuid} IMAGE` while the VM is "
            f"halted. Candidates: {'; '.join((*texts, *others))}."
        )
    return " ".join(sentences)


def _guest_doubt(pool: Pool, disk: Vdi) -> str:
    """Return the reason why the images of the disk's guest are not identified, or ""."""
    guests = guests_with_images(pool)
    for vm in owners_of(pool, disk):
        if vm.uuid in guests and guest_disks(pool, vm, guests[vm.uuid]) is None:
            names = ", ".join(guests[vm.uuid].values())
            return f"not all images that its guest had open ({names}) are disks in a scanned SR"
    return ""


def _describe_candidate(pool: Pool, disk: Vdi, image: Vdi) -> str:
    facts = [f"in {_sr_name(pool, pool.srs[image.config.SR])}"]
    if image.ref == disk.ref:
        facts.append("the image in the pool backup")
    elif owners := owners_of(pool, image):
        facts.append(f"a disk of '{owners[0].config.name_label}'")
    else:
        facts.append(f"{format_size(image.physical_utilisation)} allocated")
        if was_created_as_replica(image):
            facts.append("created as a replica, and possibly incomplete")
    return f"{image.uuid} ({', '.join(facts)})"


def _security_alerts(pool: Pool) -> Iterator[Entry]:
    for alert_type in (catalog.SECRET_MISSING, catalog.POOL_ACCESS_ROLLED_BACK):
        for alert in active_alerts(pool, alert_type):
            yield EntryKind.SECURITY, alert.uuid, alert.body


def _adoptions(pool: Pool) -> Iterator[Entry]:
    for disk in DISKS_BY_RESULT.find(pool, RestoreResult.ADOPTED):
        sr = _sr_name(pool, pool.srs[disk.config.SR])
        text = f"The {disk_name(pool, disk)} now uses the image {disk.location} in {sr}."
        yield EntryKind.ADOPTED, disk.uuid, text


def _leftovers(pool: Pool) -> Iterator[Entry]:
    """Yield the found disks that nothing uses, and the snapshots whose images are gone.

    A found disk is left out as long as it may be the current image of an unverified disk.
    """
    undecided = (x for x in UNVERIFIED_DISKS.find(pool) if not is_auxiliary(pool, x))
    candidates = {image.ref for disk in undecided for image in assess(pool, disk).candidates}
    for image in DISKS_BY_RESULT.find(pool, RestoreResult.FOUND):
        is_blocked = image.is_unverified or is_unreadable(image)
        if not (is_blocked or image.ref in candidates or vbds_of_vdi(pool, image.ref)):
            sr = _sr_name(pool, pool.srs[image.config.SR])
            text = (
                f"The found disk {image.uuid} in {sr} is {_describe_origin(pool, image)}. If it is "
                f"not needed, run `vmpool vdi destroy {image.uuid}`."
            )
            yield EntryKind.LEFTOVER, image.uuid, text
    owners = {x.ref: x for disk in _MISSING_DISKS.find(pool) for x in owners_of(pool, disk)}
    for snapshot in owners.values():
        # Backups and replication delete their own snapshots.
        vm = pool.vms.get(snapshot.snapshot_of)
        if vm is None or snapshot.working_snapshot or snapshot.replicates:
            continue
        if any(vdi_in(pool, x).missing for x in disks_of(pool, snapshot)):
            text = (
                f"The snapshot '{snapshot.config.name_label}' of VM '{vm.config.name_label}' has "
                f"lost its disks. Run `vmpool vm destroy {snapshot.uuid} --disks` to remove it."
            )
            yield EntryKind.LEFTOVER, snapshot.uuid, text


def _describe_origin(pool: Pool, image: Vdi) -> str:
    """Return a phrase that relates a found disk to the disk with its lineage, or that of a base."""
    for layer in layers_of(pool, image):
        relatives = DISKS_BY_LINEAGE.find(pool, lineage_of(layer))
        if disk := next((x for x in relatives if not is_auxiliary(pool, x)), None):
            relation = "another version" if layer is image else "a snapshot or clone"
            return f"{relation} of the {disk_name(pool, disk)}"
    return "a snapshot, or the disk of a VM, from after the pool backup"


def _sr_name(pool: Pool, sr: Sr) -> str:
    """Return an SR's name. A local SR gets the name of its host too, which tells it from others."""
    pbds = () if sr.shared else pool.linked_refs("SR.PBDs", sr.ref)
    hosts = [pool.hosts[pool.pbds[PbdRef(ref)].host].name_label for ref in pbds]
    return f"'{sr.name_label}' on {join_truncated(hosts, 1)}" if hosts else f"'{sr.name_label}'"
