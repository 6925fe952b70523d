"""An SR on an iSCSI LUN, with the servers' own open-iscsi, multipathd and LVM."""

from tests.support.servers.guests import Guest, lab_guest
from tests.support.servers.pool import ServerPool

# tgt derives it from the numbers of the target and the LUN.
SCSI_ID = "360000000000000000e00000000010001"


def test_a_guest_on_an_iscsi_sr_is_snapshotted_and_migrates(disposable_pool: ServerPool) -> None:
    pool = disposable_pool
    pool.vmpool("sr", "create", "san", f"--iscsi={pool.native.address}", f"--lun={SCSI_ID}")
    pool.vmpool("vm", "create", "on-san", *lab_guest(pool), "--sr=san")
    guest = Guest(pool, "on-san")
    guest.start("s1")
    guest.command("snapshot", "first")
    guest.migrate("s2")
