"""A pool whose machines all share one system, as in `vmpool up` and in tests.

Each machine gets its keys, certificates and configuration from a plan, exactly as a dedicated
server does. They are stored in a directory that contains the machine's own etc and var. Its
`MachineLayout` describes all differences.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import msgspec
from msgspec.structs import replace

from pool_master.shell.process.nats_server import find_binary
from shared.messaging.topics import Topics
from shared.process.own_python import PYTHON_COMMAND
from vmpool.machine.config.machine_files import AGENT, MASTER, NATS, MachineLayout, write_private
from vmpool.machine.config.machines import PLAN, load_or_create_plan, with_machines, write_machines
from vmpool.machine.config.nats_config import accounts_block
from vmpool.machine.config.plan import Machine, Plan

# The names of a machine's services.
NATS_SERVER = "nats-server"
MASTER_SERVICE = "vmpool-master"
AGENT_SERVICE = "vmpool-agent"


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolOnOneMachine:
    """A pool on one system. Each machine has a subdirectory of `directory`, named after it."""

    directory: Path
    plan: Plan

    @classmethod
    def write(
        cls,
        directory: Path,
        machines: Sequence[Machine],
        layout_of: Callable[[Machine], MachineLayout],
        *,
        pool: str,
        masters: int,
        shared: Path | None,
    ) -> Self:
        """Write the files of all machines, and return the pool. Members keep their keys.

        Args:
            directory: the directory for the plan and the machines' files.
            machines: the machines, with the masters first.
            layout_of: returns the layout of a machine.
            pool: the pool's name.
            masters: the number of masters of a new pool.
            shared: the directory for disks, ISO images and kernels, or None for local ones.

        Raises:
            DeployError: the pool's name or a machine is rejected, or the stored plan is invalid or
                belongs to another pool.
            OSError: the directory cannot be written.
        """
        plan = replace(
            load_or_create_plan(directory, pool, masters), shared_directory=str(shared or "")
        )
        plan = write_machines(directory, with_machines(plan, machines), layout_of)
        return cls(directory=directory, plan=plan)

    def with_accounts(self, plan: Plan) -> Self:
        """Store a plan that differs only in its NATS users, update each nats.conf, and return the pool.

        Raises:
            OSError: the directory cannot be written.
        """
        write_private(self.directory / PLAN, msgspec.json.format(msgspec.json.encode(plan)))
        consumers = list(plan.consumer_logins)
        accounts = accounts_block(Topics(plan.pool), plan.host_users, plan.logins, consumers)
        for machine in plan.master_machines:
            file = self.directory / machine.name / NATS
            head = file.read_text().partition("\naccounts {")[0]
            write_private(file, f"{head}{accounts}".encode())
        return type(self)(directory=self.directory, plan=plan)

    def machine(self, name: str) -> Machine:
        """Return the member with this name or UUID, which must exist."""
        machine = self.plan.member(name)
        assert machine is not None, name
        return machine

    def command_lines(self, name: str) -> dict[str, list[str]]:
        """Return the command lines of the named machine's services, by service name.

        The nats-server and the master are included if the machine has a nats.conf, and the agent if
        it has an agent.toml. The machine service is never included.

        Raises:
            NatsServerError: nats-server is needed but not installed.
        """
        nats, master, agent = (self.directory / name / path for path in (NATS, MASTER, AGENT))
        found = {}
        if nats.exists():
            found[NATS_SERVER] = [str(find_binary()), "--config", str(nats)]
            found[MASTER_SERVICE] = [*PYTHON_COMMAND, "-m", "pool_master", "--config", str(master)]
        if agent.exists():
            found[AGENT_SERVICE] = [*PYTHON_COMMAND, "-m", "host_agent", "--config", str(agent)]
        return found
