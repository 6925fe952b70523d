"""Validates a pool: plans the checks, runs them, and returns the report.

See docs/design/installation.md#validation.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from shared.backup.managed_state import OwningJob
from shared.process.version import installed_version
from shared.xenapi.validation import Area, CheckResult, HostFacts, Outcome, Report, Selection
from vmpool.client.pool_client import open_client
from vmpool.client.progress import Meter, Progress
from vmpool.client.settings import Target
from vmpool.validation.checks import CheckSkipped, Series, skipped
from vmpool.validation.ha import ha_series
from vmpool.validation.hosts import ESSENTIAL_CHECKS, START, host_series
from vmpool.validation.inventory import Inventory, read_inventory
from vmpool.validation.migration import migration_series
from vmpool.validation.networks import plan_networks
from vmpool.validation.plan import (
    ALL_CHECKS,
    Faults,
    SecondStage,
    plan_first_stage,
    plan_second_stage,
)
from vmpool.validation.runner import RevocableClient, Runner, printable
from vmpool.validation.sharing import library_series, sharing_series
from vmpool.validation.storage import WRITE, sr_series, write_series

# The share of the first stage in the overall progress.
FIRST_STAGE_SHARE: Final = 0.4
QUERY_TIMEOUT_S: Final = 120.0
_NO_NETWORK: Final = CheckSkipped(
    "no network has an uplink on two of the hosts",
    "Connect the hosts to a network for guests, and validate again.",
)
_NO_GUEST: Final = CheckResult(
    area=Area.HOST,
    subject="all hosts",
    check="test VMs",
    outcome=Outcome.FAILED,
    reason="no check has run a test VM, so hosts, storage and networks were not tested",
    remedy="Follow the remedies of the skipped checks, and validate again.",
)


def validate(target: Target, progress: Progress, selection: Selection, job: OwningJob) -> Report:
    """Test the selected objects with real operations, and return the report.

    The overall progress and the current step go to one meter of `progress.track_task`, in the
    calling thread. Any exception in that thread, such as KeyboardInterrupt, stops all checks and
    cancels their tasks before it propagates.

    All new objects have the purpose of `job`, and the caller removes those that remain. The job ID
    of VMs and disks is the UUID of the host under test (`Place.owner`).

    Raises:
        ClientError: The leader was lost.
    """
    with open_client(target, response_timeout_s=QUERY_TIMEOUT_S) as client:
        inventory = read_inventory(client)
    runner = Runner(partial(RevocableClient, target), job)
    with progress.track_task("Validating the pool") as meter:
        rows, faults = _run_first_stage(runner, inventory, selection, meter)
        stage = plan_second_stage(inventory, selection, faults)
        results = runner.run(
            _second_stage_series(target, inventory, selection, stage),
            lambda share, step: meter(FIRST_STAGE_SHARE + (1 - FIRST_STAGE_SHARE) * share, step),
        )
    rows += [*stage.gaps, *(row for each in results for row in each)]
    # Only the HA checks can pass without a guest.
    if {row.area for row in rows if row.outcome is not Outcome.SKIPPED} == {Area.HA}:
        rows.append(_NO_GUEST)
    return Report(
        version=installed_version(),
        hosts=tuple(
            HostFacts(name=host.name, facts={k: printable(x) for k, x in host.facts.items()})
            for host in inventory.hosts
        ),
        checks=tuple(sorted(rows, key=lambda row: ([*Area].index(row.area), row.subject))),
    )


def _run_first_stage(
    runner: Runner, inventory: Inventory, selection: Selection, meter: Meter
) -> tuple[list[CheckResult], Faults]:
    """Check the single hosts, and return the rows and the places on which no guest has worked."""
    stage = plan_first_stage(inventory, selection)
    hosts = {host.ref: host for host in inventory.hosts}
    results = runner.run(
        [*(host_series(hosts[x.host], x) for x in stage.hosts), *map(write_series, stage.writes)],
        lambda share, step: meter(FIRST_STAGE_SHARE * share, step),
    )
    of_hosts = zip(stage.hosts, results, strict=False)
    write_rows = (row for each in results[len(stage.hosts) :] for row in each)
    written = ((x.host, x.sr) for each in stage.writes for x in each)
    outcomes = [(pair, row.outcome) for pair, row in zip(written, write_rows, strict=True)]
    faults = Faults(
        hosts=frozenset(place.host for place, rows in of_hosts if not _runs_guests(rows)),
        attachments=frozenset(pair for pair, outcome in outcomes if outcome is Outcome.FAILED),
        untested=frozenset(pair for pair, outcome in outcomes if outcome is Outcome.SKIPPED),
    )
    return [*stage.gaps, *(row for each in results for row in _fail_refusals(each))], faults


def _fail_refusals(rows: list[CheckResult]) -> list[CheckResult]:
    """Return a series of the first stage, in which a test VM that got no room counts as a failure.

    The second stage avoids that host or SR, so the run could otherwise pass without testing it.
    """
    if any(row.outcome is Outcome.FAILED for row in rows):
        return rows
    return [
        replace(row, outcome=Outcome.FAILED, reason=f"no test VM could run here: {row.reason}")
        if row.outcome is Outcome.SKIPPED and row.check in {START, WRITE}
        else row
        for row in rows
    ]


def _runs_guests(rows: Sequence[CheckResult]) -> bool:
    return all(row.outcome is Outcome.PASSED for row in rows[: len(ESSENTIAL_CHECKS)])


def _second_stage_series(
    target: Target, inventory: Inventory, selection: Selection, stage: SecondStage
) -> list[Series]:
    types = {sr.ref: sr.type for sr in inventory.srs}
    networks: list[Series] = []
    if stage.network_places is not None:
        with open_client(target, response_timeout_s=QUERY_TIMEOUT_S) as client:
            networks = plan_networks(
                client, stage.network_places, hosts=selection.hosts, networks=selection.networks
            )
        networks = networks or [skipped(Area.NETWORK, "all networks", ALL_CHECKS, _NO_NETWORK)]
    return [
        *(ha_series(*each, inventory) for each in stage.ha),
        *(sr_series(place, types[place.sr]) for place in stage.srs),
        *map(sharing_series, stage.sharing),
        *(library_series(*each) for each in stage.libraries),
        *networks,
        *map(migration_series, stage.migrations),
    ]
