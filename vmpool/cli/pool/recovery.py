"""`vmpool pool recover`: makes a surviving master the only one after the loss of the others.

The machine service does the work (vmpool/machine/log_store/recovery.py).
"""

import time
from typing import TYPE_CHECKING, Final

import typer

from vmpool.cli.pool.new_master import finish_replacement
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError
from vmpool.client.options import JsonFlag, YesFlag
from vmpool.client.output.render import Terminal
from vmpool.machine.system.privileges import as_root

if TYPE_CHECKING:
    from vmpool.machine.config.plan import Machine, Plan
    from vmpool.machine.log_store.recovery_checks import RecoveryPreview

POLL_INTERVAL_S: Final = 0.5
# Long enough to restore the longest event log.
RECOVERY_TIMEOUT_S: Final = 3_600.0
# The first attempts can fail while the nats-servers elect their leader.
FAILURES_MAX: Final = 3
NAMES_LISTED_MAX: Final = 20


def recover(context: typer.Context, *, yes: YesFlag = False, as_json: JsonFlag = False) -> None:
    """Make this machine the only master, after the other masters are permanently lost.

    Run this as root on the surviving master. It needs no pool backup. The other masters are revoked
    and removed, and the pool verifies its guests and disks as after `vmpool pool restore`. If the
    command is interrupted, run it again.

    The other masters must be powered off, or VMs may run twice (split brain). The command shows
    what may be lost, and asks you to confirm that, unless --yes is given.
    """
    from vmpool.machine.joining.membership import require_master
    from vmpool.machine.joining.plan_store import PlanStore
    from vmpool.machine.log_store.recovery import RecoveryRequest, read_request, store_request

    terminal, store = Terminal(is_json=as_json), PlanStore()
    with as_root():
        plan, me = require_master(store)
        is_recovered = plan.master_machines == [me] and any(x.replaced_at_s for x in plan.machines)
        if not (read_request() or is_recovered):
            confirm(_check_and_describe(plan, me), is_confirmed=yes)
            if not yes:  # A master may have returned during the prompt.
                _assert_recoverable(plan, me)
            store_request(RecoveryRequest(requested_at_s=int(time.time())))
        _await_recovery(terminal)
        plan = store.read()
    terminal.print_text(f"{me.name} is the only master of the pool {plan.pool}.", "green")
    entries = finish_replacement(context, terminal, plan)
    terminal.print_json({"pool": plan.pool, "name": me.name, "report": entries})


def _assert_recoverable(plan: Plan, me: Machine) -> None:
    """Raise an error unless this machine is a current master, and the only one that runs."""
    from host_agent.shell.machine import CLONE_ADVICE, CLONE_ERROR, is_clone
    from vmpool.client.log_location import locate_log
    from vmpool.machine.config.machine_files import MASTER, ROOT
    from vmpool.machine.joining.plan_store import PlanStore
    from vmpool.machine.joining.revocation import REVOKED, query_revocation
    from vmpool.machine.log_store.recovery_checks import assert_majority_lost
    from vmpool.machine.system.services import MASTER as MASTER_UNIT
    from vmpool.machine.system.services import unit_file

    if is_clone():
        raise OperationError(f"{CLONE_ERROR}: {CLONE_ADVICE}")
    if not unit_file(MASTER_UNIT).exists() or query_revocation(PlanStore()):
        raise OperationError(f"{REVOKED}. Run `apt-get purge vmpool`, and join it again")
    if plan.master_machines == [me]:
        raise OperationError(f"{me.name} is the only master already: run `vmpool doctor`")
    assert_majority_lost(plan, me, locate_log("", ROOT / MASTER))


def _check_and_describe(plan: Plan, me: Machine) -> str:
    """Run all checks, and return the warning that the user must confirm."""
    import asyncio

    from vmpool.client.log_location import locate_log
    from vmpool.machine.config.machine_files import MASTER, ROOT
    from vmpool.machine.log_store.recovery_checks import preview_recovery

    _assert_recoverable(plan, me)
    lost = [each for each in plan.master_machines if each != me]
    preview = asyncio.run(preview_recovery(locate_log("", ROOT / MASTER).replica_path, lost))
    return describe_losses(preview, [each.name for each in lost])


def describe_losses(preview: RecoveryPreview, masters: list[str]) -> str:
    """Return what a recovery without these masters may lose, and what the user must ensure."""
    from pool_master.core.rules.formatting import join_truncated
    from shared.schedules.time_zones import format_time

    lines = [
        f"This machine has {preview.events} events, up to "
        f"{format_time(preview.ends_at, seconds=True)}. Later changes of the pool are lost.",
        f"These masters are revoked and removed from the pool: {', '.join(masters)}.",
    ]
    if preview.vms:
        lines.append(
            f"Their VMs count as stopped: {join_truncated(preview.vms, NAMES_LISTED_MAX)}."
        )
    if preview.srs:
        srs = join_truncated(preview.srs, NAMES_LISTED_MAX)
        lines.append(f"The disks in their local SRs are unavailable: {srs}.")
    lines.append(
        "Make sure that these machines are powered off. If they are only cut off from this one, "
        "VMs will run twice (split brain). As with `vmpool host declare-dead`, your confirmation is "
        "the only protection."
    )
    return "\n".join(lines)


def _await_recovery(terminal: Terminal) -> None:
    """Wait until the machine service has executed the request, if there is one.

    Raises:
        OperationError: it fails repeatedly, or takes too long. The service keeps trying.
    """
    from vmpool.machine.log_store.recovery import read_request
    from vmpool.machine.system.services import has_systemd, run_and_log

    if not (first := read_request()):
        return
    terminal.print_text("Restoring the event log. This continues if you interrupt it.", "dim")
    if has_systemd():
        run_and_log(["systemctl", "start", "vmpool-machine"])
    else:
        terminal.print_note("This machine has no systemd: keep `vmpool pool run` running.")
    deadline = time.monotonic() + RECOVERY_TIMEOUT_S
    while request := read_request():
        if request.failures >= first.failures + FAILURES_MAX or time.monotonic() > deadline:
            raise OperationError(
                f"the recovery has not finished: {request.error or 'it is still in progress'}. "
                "vmpool-machine keeps trying. Fix the cause, and repeat this command"
            )
        time.sleep(POLL_INTERVAL_S)
