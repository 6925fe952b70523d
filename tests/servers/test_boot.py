"""The ways in which a KVM guest starts and ends, each with files that AppArmor must admit."""

from tests.support.installer import installer_iso
from tests.support.pool import until
from tests.support.servers.guests import SMALL, lab_guest, temporary_guest, unique_name
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool


def test_a_guest_is_installed_from_an_iso(pool: ServerPool) -> None:
    iso = f"{unique_name('installer')}.iso"
    (pool.share / "iso" / iso).write_bytes(installer_iso())
    with temporary_guest(pool, f"--iso={iso}", *SMALL, verb="install") as guest:
        guest.wait_for_output(r"(?s)installing.*installed")


def test_a_crashed_guest_leaves_a_dump(pool: ServerPool) -> None:
    with temporary_guest(pool, *lab_guest(pool)) as guest:
        guest.call("set_actions_after_crash", "coredump_and_destroy")
        guest.start("s2")
        guest.call("send_sysrq", "c")
        until(
            lambda: guest.call("get_power_state") == "Halted",
            what="the crashed guest is halted",
            timeout_s=OPERATION_TIMEOUT_S,
            interval_min_s=2,
        )
        (dump,) = guest.call("get_crash_dumps")
        size = pool.call("VDI.get_virtual_size", pool.call("crashdump.get_VDI", dump))
        assert int(size) >= 96 << 20
        pool.call("crashdump.destroy", dump)
