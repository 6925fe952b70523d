"""Passes a machine's report about its packages to the leader."""

from typing import Final

import msgspec
import structlog

from shared.xenapi.patching import PackageReport
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import open_client
from vmpool.machine.config.plan import Machine, Plan
from vmpool.machine.joining.client import api_target

RESPONSE_TIMEOUT_S: Final = 10.0

log = structlog.get_logger(__name__)


def record_packages(plan: Plan, machine: Machine, report: PackageReport) -> bool:
    """Send a member's report to the leader, and return whether the pool has recorded it.

    `plan` must be that of a master.
    """
    try:
        with open_client(api_target(plan), response_timeout_s=RESPONSE_TIMEOUT_S) as client:
            client.call("pool.report_packages", machine.uuid, msgspec.json.encode(report).decode())
    except ClientError as error:
        log.debug("machine.packages_not_recorded", name=machine.name, why=str(error))
        return False
    return True
