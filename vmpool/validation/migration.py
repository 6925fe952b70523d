"""The check of a live migration between two hosts, with or without the guest's disk."""

from functools import partial

from shared.xenapi.validation import Area
from vmpool.client.alerts import describe_error
from vmpool.client.disks import disks_of
from vmpool.client.errors import ApiError
from vmpool.validation.checks import CHECK_TIMEOUT_S, Check, CheckFailed, Context, Series
from vmpool.validation.plan import Migration
from vmpool.validation.probe import Probe


def migration_series(migration: Migration) -> Series:
    """Return the check in which a new guest boots on one host, and migrates to another."""
    source, destination = migration.source, migration.destination
    check = Check(
        area=Area.MIGRATION,
        subject=f"{source.host_name} to {destination.host_name}",
        name="live migration" if source.sr == destination.sr else "live migration with disks",
        action=partial(_migrate, migration),
        remedy=(
            f"Check that {source.host_name} can reach TCP ports 16514 and 49152 to 49215 of "
            f"{destination.host_name}, the latter over the migration network if the pool has one. "
            "Then run `vmpool doctor` on both hosts."
        ),
        timeout_s=1.5 * CHECK_TIMEOUT_S,
    )
    return Series((check,), (source.host, destination.host))


def _migrate(migration: Migration, context: Context) -> str:
    source, destination = migration.source, migration.destination
    probe = Probe.create(context, source)
    before = probe.boot()
    probe.write()
    clock = probe.console.read_clock()
    probe.console.close()
    try:
        if source.sr == destination.sr:
            context.tasks.VM.pool_migrate(probe.vm, destination.host)
        else:
            moves = dict.fromkeys(disks_of(context.client, probe.vm), destination.sr)
            context.tasks.VM.migrate_send(probe.vm, {"host": destination.host}, True, moves)
    except ApiError as error:
        if error.code != "VM_INCOMPATIBLE_WITH_THIS_HOST":
            raise
        raise CheckFailed(
            describe_error(context.client, error),
            "Repair the destination if it is degraded. Otherwise, give the hosts CPUs of one vendor "
            "and the same QEMU release, or shut VMs down to move them between these hosts.",
        ) from error
    if context.api.VM.get_resident_on(probe.vm) != destination.host:
        raise CheckFailed(f"the VM does not run on {destination.host_name} after the migration")
    pause_s = probe.console.pause_since(clock)
    probe.verify_uninterrupted(before)
    return f"the guest was paused for {pause_s * 1_000:.0f} ms"
