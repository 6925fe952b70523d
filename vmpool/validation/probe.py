"""A test guest together with the records that it has written, which must survive every step."""

import secrets
from collections.abc import Sequence
from functools import partial
from typing import Final

from vmpool.client.api import api
from vmpool.client.disks import destroy_with_disks
from vmpool.client.errors import ignore_deleted
from vmpool.client.pool_client import PoolClient
from vmpool.validation.checks import CheckFailed, Context
from vmpool.validation.guest import (
    RECORD_BYTES,
    RECORDS_OFFSET,
    GuestConsole,
    GuestError,
    GuestStatus,
    Records,
    create_guest,
)
from vmpool.validation.plan import Place

RECORDS_PER_WRITE: Final = 4


class Probe:
    """A VM with the validation guest. It is destroyed after its series, if not before.

    Attributes:
        host: The host on which it starts.
        written: The records that its boot disk must contain, by their offset.
    """

    def __init__(self, context: Context, vm: str, host: str) -> None:
        self._context, self.vm, self.host = context, vm, host
        self.console = GuestConsole.of(context.client, vm)
        self.written: dict[int, Records] = {}
        self._owner, self._writes = secrets.randbelow(2**32), 0
        context.defer(partial(destroy_vm, vm=vm))
        context.defer(lambda _client: self.console.close())

    @classmethod
    def create(cls, context: Context, place: Place, networks: Sequence[str] = ()) -> Probe:
        """Return a new halted guest."""
        name = f"validation on {place.host_name}"
        vm = create_guest(
            context.client,
            place.owner(context.job),
            name=name,
            sr=place.sr,
            networks=networks,
            host=place.host,
        )
        return cls(context, vm, place.host)

    def copy_in(self, vm: str) -> Probe:
        """Return the probe for a halted copy of this VM, which must have the same records."""
        copy = Probe(self._context, vm, self.host)
        copy.written = dict(self.written)
        return copy

    def start(self) -> None:
        """Start the VM on its host, without waiting for the guest."""
        self._context.tasks.VM.start_on(self.vm, self.host, False, False)

    def wait_for_boot(self) -> GuestStatus:
        """Wait for the guest. If it does not respond, the error says what it has printed last."""
        try:
            return self.console.wait_for_boot()
        except GuestError as error:
            lines = self._context.client.call("VM.get_console_log", self.vm).strip().splitlines()
            output = f"its last output was {lines[-1]!r}" if lines else "it has printed nothing"
            raise GuestError(f"{error}; {output}") from error

    def boot(self) -> GuestStatus:
        """Start the VM, wait for the guest, and verify its records."""
        self.start()
        status = self.wait_for_boot()
        self.verify()
        return status

    def stop(self) -> None:
        """Power the VM off. The guest has flushed all its writes."""
        self.console.close()
        self._context.tasks.VM.hard_shutdown(self.vm)

    def destroy(self) -> None:
        """Destroy the VM with its disks and snapshots."""
        self.stop()
        destroy_vm(self._context.client, self.vm)

    def write(self, offset: int = 0) -> None:
        """Write new records, and then verify all records.

        Each call overwrites the first records, and adds others at `offset` or after the previous
        ones. A step that loses an image or reorders the images of a chain is therefore detected.
        """
        self._writes += 1
        following = RECORDS_OFFSET + self._writes * RECORDS_PER_WRITE * RECORD_BYTES
        for position in (RECORDS_OFFSET, offset or following):
            first = self._writes * RECORDS_PER_WRITE
            records = Records(
                owner=self._owner, first=first, count=RECORDS_PER_WRITE, offset=position
            )
            self.console.write_records(records)
            self.written[position] = records
        self.verify()

    def verify(self) -> None:
        """Let the guest read all its records. Raise GuestError if one is wrong."""
        for records in self.written.values():
            self.console.verify_records(records)

    def verify_uninterrupted(self, before: GuestStatus) -> None:
        """Check that the guest has not rebooted since `before`, and can still read and write."""
        if self.console.status().boot_id != before.boot_id:
            raise CheckFailed("the guest has rebooted")
        self.verify()
        self.write()


def destroy_vm(client: PoolClient, vm: str) -> None:
    """Destroy a test VM in any power state, with its snapshots and disks, if it still exists."""
    with ignore_deleted(vm):
        if api(client).VM.get_power_state(vm) != "Halted":
            api(client).VM.hard_shutdown(vm)
        destroy_with_disks(client, [*api(client).VM.get_snapshots(vm), vm])
