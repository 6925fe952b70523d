"""Keeps a new disk or NIC for the next start if the running guest has no slot for it."""

from collections.abc import Iterator
from contextlib import contextmanager

from vmpool.client.errors import ApiError
from vmpool.client.output.render import Terminal


@contextmanager
def deferred_if_bus_full(terminal: Terminal) -> Iterator[None]:
    """Replace the error VM_PCI_BUS_FULL of a hot-plug in the block with a note."""
    try:
        yield
    except ApiError as error:
        if error.code != "VM_PCI_BUS_FULL":
            raise
        terminal.print_note(
            "the guest has no free hot-plug slot; the device will be attached at the VM's next "
            "start, or by `vmpool vm reboot`"
        )
