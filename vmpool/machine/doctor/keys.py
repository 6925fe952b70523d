"""`vmpool doctor`: detects valid keys that QEMU's user could read (ADR 72)."""

from collections.abc import Iterator
from pathlib import Path

from vmpool.machine.config.plan import Plan, parse_plan
from vmpool.machine.doctor.findings import Finding


def check_keys(plan_file: Path) -> Iterator[Finding]:
    """Report the machines that delay the revocation of the shared keys of version 0.1.0.

    A host without a master can report only itself. Nothing is reported if the plan file is missing.
    """
    if plan_file.exists():
        yield from assess_shared_keys(parse_plan(plan_file.read_bytes()))


def assess_shared_keys(plan: Plan) -> Iterator[Finding]:
    """Report the members whose services may still share one key."""
    known = [each for each in plan.members if each.host_key]  # A host has no details of masters.
    if names := [each.name for each in known if not each.has_service_keys]:
        yield Finding(
            "warning",
            "the keys that QEMU's user could read in version 0.1.0 stay valid until these"
            f" machines have replaced theirs: {', '.join(names)}",
            "update all machines and wait three minutes; remove any machine that is permanently "
            "gone",
        )
