"""Runs `vmpool up` with shorter polling intervals, so that a simulated day takes seconds.

The master and the agents are forked from this process (see tests/support/forked.py) and inherit
the intervals. No timeout and no decision is changed.
"""

from dataclasses import replace
from pathlib import Path
from typing import Final

import tests.support.forked  # noqa: F401 - makes `vmpool up` fork its programs
from pool_master.core.storage import coalescing
from pool_master.shell.leader import reconcile_loop
from pool_master.shell.leader.backups import run_backup_schedules
from shared.process.own_python import PYTHON_COMMAND
from tests.support.ageing import worker
from vmpool.cli.app import main
from vmpool.cli.up import pool
from vmpool.machine.jobs.dispatcher import JobDispatcher

POLL_INTERVAL_S: Final = 0.25


def shorten_intervals() -> None:
    """Make schedules and the job queue be polled more often, and start merges sooner."""
    short = {"every_s": POLL_INTERVAL_S, "first_s": POLL_INTERVAL_S}
    for job in (run_backup_schedules, JobDispatcher.poll):
        vars(job)["period"] = vars(job)["period"]._replace(**short)
    controllers = tuple(replace(each, every_s=0.0) for each in reconcile_loop.CONTROLLERS)
    vars(reconcile_loop).update(
        CONTROLLERS=controllers, BUSY_POLL_INTERVAL_S=POLL_INTERVAL_S, ROUND_PAUSE_S=0.05
    )
    vars(coalescing).update(OFFLINE_DELAY_S=POLL_INTERVAL_S)


def worker_command(data: Path) -> tuple[str, ...]:
    """Return the command that starts the job worker of worker.py."""
    return (*PYTHON_COMMAND, worker.__file__, "--data", str(data))


if __name__ == "__main__":
    shorten_intervals()
    vars(pool).update(worker_command=worker_command)
    main()
