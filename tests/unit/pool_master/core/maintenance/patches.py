"""Pools whose machines report their packages."""

from typing import Any, Final

import msgspec

from pool_master.core.maintenance.package_reports import REPORT_INTERVAL_MIN, decide_package_alerts
from shared.xenapi.patching import PackageReport, PackageUpdate
from tests.support.facts import POOL, host_uuid
from tests.support.spec import Example

LIBRARY: Final = PackageUpdate(package="libssl3", installed="1", available="2", is_security=True)
KERNEL: Final = PackageUpdate(package="linux-image-amd64", installed="1", available="2")


def with_machines(example: Example, *, masters: int = 3) -> Example:
    """Make each host a machine that has reported no updates. The first ones have a master."""
    numbers = range(1, len(example.pool.hosts) + 1)
    machines = {
        host_uuid(n): {"name": f"n{n}", "nats_servers": str(int(n <= masters))} for n in numbers
    }
    example.when_called("pool.set_machines", POOL, machines).then_apply()
    for number in numbers:
        report(example, number)
    return example


def encoded(**fields: Any) -> str:
    return msgspec.json.encode(PackageReport(**fields)).decode()


def report(example: Example, number: int, **fields: Any) -> Example:
    """The machine of a host reports its packages, long enough after its last report."""
    example.after(REPORT_INTERVAL_MIN.total_seconds())
    call = "pool.report_packages", host_uuid(number), encoded(**fields)
    return example.when_called(*call).then_apply()


def raise_alerts(example: Example) -> Example:
    return example.and_given(*decide_package_alerts(example.pool, example.next_context("test")))
