"""Finds the leader of a site from the address that a client connects to."""

from collections.abc import Sequence

from tests.e2e.lab.pools import client_of
from tests.support.lab.booted import BootedMachine


def leader_of(machines: Sequence[BootedMachine]) -> BootedMachine:
    with client_of(machines) as client:
        return next(x for x in machines if client.server == f"https://{x.address}")
