"""Raises one alert, with the changelog, for each new version in the apt repository."""

import asyncio
from dataclasses import replace
from typing import Final

from pool_master.core.hosts.update_order import oldest_version
from shared.alerts import catalog
from shared.process.periodic_jobs import periodic
from vmpool.client.alerts import create_alert
from vmpool.client.errors import ApiError, ClientError, Unreachable
from vmpool.client.http_proxy import fetch_proxy
from vmpool.client.pool_client import open_client
from vmpool.client.settings import Target
from vmpool.machine.jobs.repository import (
    SOURCES,
    newer_version,
    open_repository,
    read_changelog,
    systems_of,
)
from vmpool.machine.jobs.rolling_update import fetch_machines

CHANGES_CHARACTERS_MAX: Final = 20_000
ALERT_TEXT: Final = (
    "vmpool {} is in the repository. Run `sudo vmpool pool update` on a master to install it on "
    "one machine at a time while the VMs keep running.\n\n{}"
)


@periodic(
    "check for new versions", every_s=86_400.0, first_s=600.0, expected=(ClientError, OSError)
)
async def check_for_new_versions(master: Target) -> None:
    """Raise an alert for a new version, if the local `master` is the leader.

    Nothing happens on a machine without an apt repository for vmpool, or if the pool already has an
    alert for that version.
    """
    if SOURCES.exists():
        await asyncio.to_thread(_alert_if_new_version, replace(master, is_fixed=True))


def _alert_if_new_version(master: Target) -> None:
    try:
        with open_client(master) as client:
            machines, proxy = fetch_machines(client), fetch_proxy(client)
            alerts = client.call("message.get_all_records").values()
    except ApiError, Unreachable:  # The leader's machine performs the check.
        return
    with open_repository(proxy=proxy) as repository:
        systems = systems_of(machines)
        version = newer_version(repository, machines)
        if not version or any(
            (x["name"], x["about"]) == (catalog.UPDATE_AVAILABLE.name, version) for x in alerts
        ):
            return
        changes = read_changelog(repository.package(systems[0]), oldest_version(machines))
    text = ALERT_TEXT.format(version, changes[:CHANGES_CHARACTERS_MAX])
    with open_client(master) as client:
        create_alert(client, catalog.UPDATE_AVAILABLE, text, about=version)
