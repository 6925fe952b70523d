"""Rate limits with Debian's kernel and AppArmor, measured by the guest's clock."""

from functools import partial

from tests.support.guest_rates import (
    KIB_RECEIVED,
    SENDER,
    WRITER,
    WRITES,
    assert_near,
    measure_rate,
)
from tests.support.servers.guests import POLL_INTERVAL_S, SMALL, lab_kernel, temporary_guest
from tests.support.servers.pool import ServerPool


def test_the_limit_of_a_nic_holds_beside_the_frame_filter(pool: ServerPool) -> None:
    options = (*SMALL, f"--kernel={lab_kernel(pool)}", f"--args={SENDER}")
    with temporary_guest(pool, *options) as guest:
        for _ in range(2 - len(guest.call("get_VIFs"))):
            guest.command("add-nic")
        rate = partial(measure_rate, guest.output, KIB_RECEIVED, interval_s=POLL_INTERVAL_S)
        guest.command("limit-nic", "0", "--bandwidth=100KiB")
        guest.command("limit-nic", "1", "--bandwidth=10KiB")  # Receiving is not limited.
        guest.command("start", "--on=s1")
        assert_near(rate(), 100)
        guest.command("limit-nic", "0", "--bandwidth=50KiB")
        assert_near(rate(), 50)
        guest.command("migrate", "--to=s2")
        assert_near(rate(), 50)
        guest.command("limit-nic", "0", "--bandwidth=0")
        assert rate() > 100


def test_the_limits_of_a_disk_hold(pool: ServerPool) -> None:
    options = (*SMALL, f"--kernel={lab_kernel(pool)}", f"--args={WRITER}")
    with temporary_guest(pool, *options) as guest:
        rate = partial(measure_rate, guest.output, WRITES, interval_s=POLL_INTERVAL_S)
        guest.command("limit-disk", "--iops=30")
        guest.command("start", "--on=s1")
        assert_near(rate(), 30)
        guest.command("limit-disk", "--iops=0", "--bandwidth=60KiB")
        guest.command("migrate", "--to=s2")
        assert_near(4 * rate(), 60)
