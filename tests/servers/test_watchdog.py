"""The kernel watchdog resets a server that hangs, and no other."""

from collections.abc import Callable
from contextlib import suppress

import pytest

from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from tests.support.pool import until
from tests.support.servers.guests import protected_guest, wait_for_failover
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from tests.support.servers.server import BOOT_TIMEOUT_S, Server

# The initramfs prints this line.
BOOT_MESSAGE = "Loading, please wait"
# The shortest HA timeout also gives the watchdog its shortest timeout.
SHORT_TIMEOUT = "--timeout=10"
ARMED_TIMEOUT = "cd /sys/class/watchdog/watchdog0; grep -qx active state; cat timeout"


def wait_until_armed(server: Server) -> None:
    """Wait until the agent arms the hardware watchdog, a few seconds after HA is enabled."""
    until(
        lambda: server.run("cat /sys/class/watchdog/watchdog0/state").strip() == "active",
        what="the watchdog is armed",
        timeout_s=OPERATION_TIMEOUT_S,
    )


def test_a_hung_server_is_reset(disposable_pool: ServerPool) -> None:
    server = disposable_pool.servers[0]
    guest = protected_guest(disposable_pool, SHORT_TIMEOUT)
    tick = guest.next_tick()
    wait_until_armed(server)

    # After a panic, the kernel neither runs any process nor reboots.
    server.run("sysctl kernel.panic=0; (sleep 1; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &")
    server.disconnect_ssh()

    until(
        lambda: BOOT_MESSAGE in server.serial_output(),
        what="the server boots",
        timeout_s=BOOT_TIMEOUT_S,
    )
    assert "Kernel panic" in server.serial_output()
    wait_for_failover(guest, tick)


def test_softdog_is_used_if_the_hardware_is_missing_or_systemd_has_it(
    disposable_pool: ServerPool,
) -> None:
    pool = disposable_pool
    without_hardware, with_systemd = pool.servers
    for server in pool.servers:
        # The chipset has a second watchdog, whose driver can be unloaded once it is stopped.
        server.run("for each in /dev/watchdog?; do printf V >$each; done; rmmod iTCO_wdt")
    without_hardware.run("modprobe --remove i6300esb")
    with_systemd.run(
        "echo RuntimeWatchdogSec=60 >>/etc/systemd/system.conf; systemctl daemon-reexec"
    )
    guest = protected_guest(pool, SHORT_TIMEOUT)
    tick = guest.next_tick()

    def states() -> set[WatchdogState]:
        hosts = pool.call("host.get_all_records").values()
        return {KernelWatchdog.from_map(host["kernel_watchdog"]).state for host in hosts}

    until(
        lambda: states() == {WatchdogState.SOFTDOG},
        what="softdog protects both servers",
        timeout_s=OPERATION_TIMEOUT_S,
    )
    assert "/dev/watchdog0" in with_systemd.run("readlink /proc/1/fd/*")

    without_hardware.run("systemctl kill --signal=STOP vmpool-agent")
    without_hardware.disconnect_ssh()

    wait_for_failover(guest, tick)
    assert "softdog: Initiating system reboot" in without_hardware.serial_output()


@pytest.fixture
def watched(disposable_pool: ServerPool) -> Server:
    """A server with a protected guest. If its armed watchdog expires, QEMU stops and reports it."""
    server = disposable_pool.servers[0]
    protected_guest(disposable_pool, SHORT_TIMEOUT)
    wait_until_armed(server)
    server.monitor("watchdog-set-action", action="pause")
    return server


def wait_without_expiry(server: Server, condition: Callable[[], bool], what: str) -> None:
    def is_done() -> bool:
        with suppress(OSError, StopIteration):  # The server has powered off.
            assert server.monitor("query-status")["status"] != "watchdog", "the watchdog expired"
        return condition()

    until(is_done, what=what, timeout_s=BOOT_TIMEOUT_S, interval_min_s=1)


def test_an_update_does_not_reset_a_server(watched: Server) -> None:
    guests = watched.run("cat /run/libvirt/qemu/*-*.pid")
    # A planned restart of the agent extends the timeout for a while, so it is read first.
    timeout_s = int(watched.run(ARMED_TIMEOUT))
    # This runs the package's scripts as in an upgrade, but does not replace the checkout's code.
    update = f"dpkg-reconfigure vmpool && sleep {2 * timeout_s}"
    watched.run(f"({update}; echo update ended with $?) </dev/null >/dev/ttyS0 2>&1 &")
    wait_without_expiry(watched, lambda: "update ended" in watched.serial_output(), "it is updated")
    assert "update ended with 0" in watched.serial_output()
    watched.run(ARMED_TIMEOUT)
    assert watched.run("cat /run/libvirt/qemu/*-*.pid") == guests


def test_a_reboot_is_not_cut_short(watched: Server) -> None:
    watched.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
    wait_without_expiry(watched, lambda: BOOT_MESSAGE in watched.serial_output(), "it boots")
    assert "reboot: Restarting system" in watched.serial_output()


def test_a_poweroff_does_not_become_a_reset(watched: Server) -> None:
    watched.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl poweroff")
    wait_without_expiry(watched, lambda: not watched.is_on, "it is off")
    assert "reboot: Power down" in watched.serial_output()
