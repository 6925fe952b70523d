"""VMs on the virtual servers. They have the default hardware, and are observed through the API."""

import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from deploy.lab.guest import build_guest
from deploy.lab.hosts import default_cache
from tests.support.linux.image import build_linux
from tests.support.pool import until
from tests.support.servers.pool import OPERATION_TIMEOUT_S, ServerPool
from vmpool.client.errors import ApiError

# Each poll of the console log costs CPU time on an emulated server.
POLL_INTERVAL_S: Final = 4.0
SMALL: Final = ("--memory=96MiB", "--disk=16MiB")
# The lab's guest writes this text and its tick number to the first sector of each disk.
MARK: Final = "written-under-kvm"


class Guest:
    """An existing VM with a unique name."""

    def __init__(self, pool: ServerPool, name: str) -> None:
        self.pool, self.name = pool, name
        (self.ref,) = pool.call("VM.get_by_name_label", name)
        self.uuid: str = self.call("get_uuid")

    def call(self, method: str, *parameters: Any) -> Any:
        """Call a method of the class VM on this VM."""
        return self.pool.call(f"VM.{method}", self.ref, *parameters)

    def command(self, verb: str, *arguments: str) -> str:
        """Run `vmpool vm VERB` on this VM."""
        return self.pool.vmpool("vm", verb, self.name, *arguments)

    def start(self, host: str) -> int:
        """Start the lab's guest on a host, and return the number of a tick that it has printed."""
        self.command("start", f"--on={host}")
        return self.next_tick()

    @property
    def host(self) -> str:
        """The name of the host on which the VM is running, or ""."""
        record = self.call("get_record")
        is_running = record["power_state"] == "Running"
        return self.pool.call("host.get_name_label", record["resident_on"]) if is_running else ""

    def output(self) -> str:
        """Return the end of the serial output, or "" while no host can provide it."""
        try:
            return str(self.call("get_console_log"))
        except ApiError:
            return ""

    def wait_for_output(self, pattern: str, *, timeout_s: float = OPERATION_TIMEOUT_S) -> str:
        """Wait until the serial output matches `pattern`, and return the last match."""
        matches: list[str] = until(
            lambda: re.findall(pattern, self.output()),
            what=f"{self.name} prints {pattern}",
            timeout_s=timeout_s,
            interval_min_s=POLL_INTERVAL_S,
        )
        return matches[-1]

    def next_tick(self, status: str = "") -> int:
        """Wait for a new line of the lab's guest that matches `status`, and return its number."""
        pattern = re.compile(rf"^tick (\d+) .*{status}", re.MULTILINE)
        known = len(self.call("get_console_log"))
        found = until(
            lambda: pattern.search(self.output(), known),
            what=f"{self.name} prints a tick {status}",
            timeout_s=OPERATION_TIMEOUT_S,
            interval_min_s=POLL_INTERVAL_S,
        )
        assert found is not None
        return int(found[1])

    def tick_found_on_disk(self) -> int:
        """Wait until a boot finds the mark of an earlier boot, and return that mark's tick."""
        return int(self.wait_for_output(rf"disk vda holds: {MARK} (\d+)\s"))

    def migrate(self, host: str) -> None:
        """Migrate the lab's guest, and check that it keeps running without a new boot."""
        before, boots = self.next_tick(), self.output().count("disk vda holds")
        self.command("migrate", f"--to={host}")
        assert self.host == host
        assert self.next_tick() > before
        assert self.output().count("disk vda holds") == boots


def lab_kernel(pool: ServerPool) -> str:
    """Return the path of the lab's guest on the servers."""
    return pool.add_kernel(build_guest(default_cache()))


def lab_guest(pool: ServerPool) -> tuple[str, ...]:
    """Return the options of `vmpool vm create` for the lab's guest with one disk."""
    return (*SMALL, f"--kernel={lab_kernel(pool)}", f"--args=vmpool.mark={MARK}")


def linux_files(pool: ServerPool) -> tuple[str, str]:
    """Return the options of `vmpool vm create` for the kernel and the ramdisk of Linux."""
    linux = build_linux(default_cache())
    return f"--kernel={pool.add_kernel(linux.kernel)}", f"--ramdisk={pool.add_kernel(linux.initrd)}"


def unique_name(prefix: str) -> str:
    """Return a name that the leftovers of earlier test runs do not have."""
    return f"{prefix}-{secrets.token_hex(3)}"


@contextmanager
def temporary_guest(pool: ServerPool, *options: str, verb: str = "create") -> Iterator[Guest]:
    """Yield the VM that `vmpool vm VERB` creates, and destroy it unless the block fails."""
    name = unique_name("guest")
    pool.vmpool("vm", verb, f"--name={name}", *options)
    guest = Guest(pool, name)
    try:
        yield guest
    except BaseException as error:
        error.add_note(f"The serial output of {name} ends with:\n{guest.output()[-2000:]}")
        raise
    destroy(guest)


def destroy(guest: Guest) -> None:
    """Power a VM off, and destroy it with its disks."""
    if guest.call("get_power_state") != "Halted":
        guest.call("hard_shutdown")
    guest.command("destroy", "--disks", "--yes")


def protected_guest(pool: ServerPool, *ha_options: str, vm_options: tuple[str, ...] = ()) -> Guest:
    """Enable HA, and return a protected lab guest that runs on s1. The pool must be reset later."""
    name = unique_name("protected")
    pool.vmpool("vm", "create", name, *lab_guest(pool), *vm_options)
    pool.vmpool("ha", "enable", *ha_options)
    guest = Guest(pool, name)
    guest.command("protect")
    guest.start("s1")
    return guest


def wait_for_failover(guest: Guest, tick: int) -> None:
    """Wait until a guest runs on s2, and check that its disk has the write of this tick."""
    until(
        lambda: guest.host == "s2",
        what=f"{guest.name} runs on s2",
        timeout_s=OPERATION_TIMEOUT_S,
        interval_min_s=POLL_INTERVAL_S,
    )
    assert guest.tick_found_on_disk() >= tick
