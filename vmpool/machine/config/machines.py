"""Writes the configuration of a pool whose machines all share one system.

Each machine gets a directory that contains its own etc and var. Its keys are created once and
stored there. Everything else is stored in PLAN, so that more machines can be added later.
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from pool_master.config import POOL_NAME
from vmpool.machine.config.machine_files import (
    Identity,
    MachineLayout,
    machine_files,
    read_keys,
    write_private,
)
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    admit,
    new_plan,
    parse_plan,
    with_member_address,
    with_renewed_authority,
)
from vmpool.machine.config.service_keys import issue_keys, keys_to_certify

PLAN: Final = "plan.json"


def with_machines(plan: Plan, wanted: Iterable[Machine]) -> Plan:
    """Return the plan with the `wanted` machines added, or their addresses updated.

    Members are matched by name. If a member moves to the address of another member, the latter gets
    a placeholder address.

    Raises:
        DeployError: `admit` rejects a machine.
    """
    for machine in wanted:
        known = plan.member(machine.name)
        plan = (
            with_member_address(plan, known.uuid, machine.address, is_certain=True)
            if known
            else admit(plan, machine)
        )
    return plan


def write_machines(
    directory: Path, plan: Plan, layout_of: Callable[[Machine], MachineLayout]
) -> Plan:
    """Write the plan and the files of each member, issuing certificates where needed.

    Each machine's files go into the subdirectory of `directory` that has its name. Its existing
    keys are reused where possible. The CA certificate is renewed if that is due.

    Returns:
        The plan with the machines' public keys and certificate serial numbers.

    Raises:
        OSError: the directory cannot be written.
    """
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    identities = {each.name: Identity.load(directory / each.name) for each in plan.members}
    plan = with_renewed_authority(_with_keys(plan, identities), datetime.now(UTC))
    signed = {}
    for machine in plan.members:
        signed[machine.name] = read_keys(directory / machine.name)
        if private := keys_to_certify(signed[machine.name], plan, machine, datetime.now(UTC)):
            plan, signed[machine.name] = issue_keys(plan, machine, private)
    write_private(directory / PLAN, msgspec.json.format(msgspec.json.encode(plan)))
    for machine in plan.members:
        identity, keys = identities[machine.name], signed[machine.name]
        files = machine_files(plan, machine, identity, keys, layout=layout_of(machine))
        for path, content in files.items():
            write_private(directory / machine.name / path, content)
    return plan


def load_or_create_plan(directory: Path, pool: str, masters: int) -> Plan:
    """Return the plan that is stored in a directory, or a new plan if there is none.

    Args:
        directory: the directory that contains PLAN.
        pool: the pool's name. "" accepts any stored plan, and names a new pool "vmpool".
        masters: the number of masters of a new pool.

    Raises:
        DeployError: the name is invalid, or the stored plan is unreadable or of another pool.
    """
    try:
        plan = parse_plan((directory / PLAN).read_bytes())
    except FileNotFoundError:
        pool = pool or "vmpool"
        if not POOL_NAME.fullmatch(pool):
            raise DeployError(
                f"invalid pool name {pool!r}: use only letters, digits and hyphens"
            ) from None
        return new_plan(pool, masters)
    except DeployError as error:
        raise DeployError(
            f"{directory / PLAN}: {error}. For a new pool, choose another directory"
        ) from error
    if pool not in {"", plan.pool}:
        raise DeployError(
            f"{directory} belongs to the pool {plan.pool}: choose another directory for {pool}"
        )
    return plan


def _with_keys(plan: Plan, identities: Mapping[str, Identity]) -> Plan:
    """Return the plan with the public NATS keys of `identities`, which are by machine name."""
    machines = [
        machine
        if machine.is_revoked
        else replace(
            machine,
            host_key=identities[machine.name].host.public,
            master_key=identities[machine.name].master.public,
        )
        for machine in plan.machines
    ]
    return replace(plan, machines=machines)
