"""The commands that manage this machine's membership in a pool.

They are `vmpool pool init`, `token`, `join`, `find`, `rejoin` and `run`, and `vmpool host revoke`.
"""

import socket
from typing import Annotated, Final

import typer

from vmpool.cli.pool.bridge import BridgeFlag, offer_bridge
from vmpool.cli.pool.options import AllowLocalDiskFlag
from vmpool.client.errors import UsageError
from vmpool.client.options import JsonFlag
from vmpool.client.output.render import Terminal
from vmpool.machine.system.privileges import as_root

AddressOption = Annotated[
    str,
    typer.Option(
        metavar="ADDRESS",
        help="Address at which the other machines reach this one. Default: detected.",
    ),
]
NameOption = Annotated[
    str, typer.Option(metavar="NAME", help="Name of this machine. Default: its host name.")
]
PoolOption = Annotated[
    str, typer.Option(metavar="NAME", help="Name of the pool: letters, digits and hyphens.")
]
MastersOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        help="Number of masters. With 3, the next two machines that join also become "
        "masters, and the pool survives the loss of any one. With 1, nothing can be "
        "changed while this machine is down.",
    ),
]
SharedOption = Annotated[
    str,
    typer.Option(
        metavar="SERVER:/PATH|DIR",
        help="Shared storage for disks, so that VMs can migrate: an NFS share, which each "
        "machine mounts automatically, or a directory that is already mounted on all "
        "machines.",
    ),
]
TokenArgument = Annotated[
    str, typer.Argument(metavar="TOKEN", help="Token that `vmpool pool token` printed on a master.")
]
NoGuestsFlag = Annotated[
    bool,
    typer.Option(
        "--no-guests",
        help="Join as a tiebreaker, which runs a master but no guests. Such a small third "
        "machine lets a pool of two hosts survive the loss of one.",
    ),
]
WithoutStorageFlag = Annotated[
    bool,
    typer.Option(
        "--without-storage",
        help="Join even if this machine cannot access the pool's shared storage. VMs with "
        "disks on that storage cannot run here.",
    ),
]

_VALIDATE_HINT: Final = "When all machines have joined, test the pool with `sudo vmpool validate`."


def init(
    *,
    pool: PoolOption = "vmpool",
    masters: MastersOption = 3,
    shared: SharedOption = "",
    allow_local_disk: AllowLocalDiskFlag = False,
    address: AddressOption = "",
    name: NameOption = "",
    bridge: BridgeFlag = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a pool with this machine as its first member, and print the join command."""
    from pool_master.config import POOL_NAME
    from vmpool.machine.config.machine_files import Identity
    from vmpool.machine.config.plan import Machine, new_plan
    from vmpool.machine.joining import membership
    from vmpool.machine.system.services import has_systemd
    from vmpool.machine.system.storage import set_up_shared_storage

    if masters not in {1, 3}:
        raise UsageError("--masters must be 1 or 3")
    if not POOL_NAME.fullmatch(pool):
        raise UsageError(f"invalid --pool {pool}: use only letters, digits and hyphens")
    with as_root():
        membership.assert_not_in_pool()  # Its own storage would be reported as another pool's.
        identity = Identity.new()
        machine = Machine(
            name=name or socket.gethostname(),
            address=address or _address_towards(),
            host_key=identity.host.public,
            master_key=identity.master.public,
        )
        membership.create_pool(
            set_up_shared_storage(new_plan(pool, masters), shared, allow_local=allow_local_disk),
            machine,
            identity,
        )
        if has_systemd():
            membership.wait_until_joinable(machine.address)
    terminal = Terminal()
    terminal.print_text(
        f"{machine.name} ({machine.address}) is the first machine of the pool {pool}."
    )
    _warn_without_kvm(terminal)
    offer_bridge(machine.address, is_wanted=bridge)
    _print_systemd_hint(terminal)
    _print_web_ui_address(terminal, machine.address)
    terminal.print_text(_VALIDATE_HINT)
    token(as_json=as_json)


def _print_web_ui_address(terminal: Terminal, address: str) -> None:
    from pool_master.shell.http.addresses import netloc_of

    url = f"https://{netloc_of(address, None)}"
    terminal.print_text(f"Web UI: {url}, user root, password in /etc/vmpool/password")


def token(*, as_json: JsonFlag = False) -> None:
    """Print a join command for one more machine. Run this on a master.

    The token can be used once, and expires after one hour.
    """
    from vmpool.machine.joining.membership import new_token
    from vmpool.machine.joining.plan_store import PlanStore

    with as_root():
        join_token = new_token(PlanStore())
    terminal = Terminal(is_json=as_json)
    terminal.print_text("Run this on the next machine within one hour:")
    terminal.print_text(f"  sudo vmpool pool join {join_token}")
    terminal.print_json(
        {"token": str(join_token), "command": f"sudo vmpool pool join {join_token}"}
    )


def join(
    token: TokenArgument,
    *,
    no_guests: NoGuestsFlag = False,
    without_storage: WithoutStorageFlag = False,
    address: AddressOption = "",
    name: NameOption = "",
    bridge: BridgeFlag = None,
    as_json: JsonFlag = False,
) -> None:
    """Join this machine to a pool as a host, and also as a master if the pool needs one."""
    from vmpool.machine.config.plan import DeployError
    from vmpool.machine.joining.membership import join_pool, why_storage_unusable
    from vmpool.machine.joining.messages import JoinToken

    with as_root():
        parsed_token = JoinToken.parse(token)
        own_address = address or _address_towards(parsed_token.address)
        storage_problem = "" if no_guests else why_storage_unusable(parsed_token)
        if storage_problem and not without_storage:
            raise DeployError(
                f"this machine cannot use the pool's storage: {storage_problem}. Fix that and repeat the "
                "command, or add --without-storage to join anyway. VMs with disks on that "
                "storage then cannot run here"
            )
        plan = join_pool(
            parsed_token, name or socket.gethostname(), own_address, is_host=not no_guests
        )
    terminal = Terminal()
    terminal.print_text(f"This machine ({own_address}) is in the pool {plan.pool}.")
    if storage_problem:
        terminal.print_text(
            f"It cannot run VMs with disks on the pool's storage: {storage_problem}."
        )
    if not no_guests:
        _warn_without_kvm(terminal)
        offer_bridge(own_address, is_wanted=bridge)
    if plan.lacks_masters:
        terminal.print_text(
            f"The pool survives the loss of any machine once it has {plan.masters} masters. To "
            f"join one more, run `vmpool pool token` on {plan.master_machines[0].name}."
        )
    _print_systemd_hint(terminal)
    terminal.print_text(_VALIDATE_HINT)
    Terminal(is_json=as_json).print_json({"pool": plan.pool, "address": own_address})


def find(
    address: Annotated[
        str,
        typer.Argument(
            metavar="ADDRESS", help="Current address of a master of this machine's pool."
        ),
    ],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Reconnect this machine to its pool after all known masters have changed their addresses."""
    from vmpool.machine.joining.membership import find_pool

    with as_root():
        plan = find_pool(address)
    masters = ", ".join(f"{each.name} ({each.address})" for each in plan.master_machines)
    terminal = Terminal(is_json=as_json)
    terminal.print_json(
        {"pool": plan.pool, "masters": {x.name: x.address for x in plan.master_machines}}
    )
    terminal.print_text(f"This machine has found the pool {plan.pool}. Its masters: {masters}.")


def rejoin(*, as_json: JsonFlag = False) -> None:
    """Rejoin the pool after a mainboard replacement, or with the disk in another machine.

    This machine takes over the identity of the machine whose disk it has.
    """
    from vmpool.machine.joining.cloned_machine import rejoin as rejoin_pool

    with as_root():
        rejoin_pool()
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"rejoining": True})
    terminal.print_text(
        "This machine rejoins the pool as soon as the original machine is known to be off."
    )


def run() -> None:
    """Run the machine service, which maintains this machine's membership in the pool.

    systemd normally starts this command. Without systemd, it also runs the machine's other
    services.
    """
    from shared.process import event_loop
    from shared.process.logs import log_as_json
    from vmpool.machine.service import run as run_service

    log_as_json()
    with as_root():
        event_loop.run(run_service())


def revoke(
    host: Annotated[str, typer.Argument(metavar="HOST", help="Name or UUID of the machine.")],
    *,
    as_json: JsonFlag = False,
) -> None:
    """Revoke the keys and certificates of a stolen or lost machine. Run this on a master."""
    from vmpool.machine.joining.membership import revoke_machine

    with as_root():
        was_master = revoke_machine(host)
    terminal = Terminal(is_json=as_json)
    terminal.print_text(
        f"The keys of {host} are revoked. The NATS servers will reject it within seconds."
    )
    if was_master:
        terminal.print_text(
            "It was a master, so it has the pool's password and the private key of the pool's "
            "CA. If it was stolen, create a new pool. Switch it off or disconnect it, so that the "
            "other machines leave its nats-server."
        )
    terminal.print_text(
        "Its VMs restart elsewhere once it is confirmed to be off. Run `vmpool host "
        "declare-dead`, then `vmpool host forget`."
    )
    terminal.print_json({"name": host, "revoked": True, "was_master": was_master})


def _address_towards(other: str = "") -> str:
    """Return this machine's address on the route to `other`, or on the default route."""
    from vmpool.machine.system.addresses import ROUTE_PROBE_ADDRESS, address_towards

    return address_towards(other or ROUTE_PROBE_ADDRESS)


def _warn_without_kvm(terminal: Terminal) -> None:
    from shared.hardware.accelerator import check_hardware_support

    if emulation := check_hardware_support():
        text = f"Warning: {emulation.summary}. To fix this: {emulation.remedy}."
        terminal.print_text(text, "yellow")


def _print_systemd_hint(terminal: Terminal) -> None:
    from vmpool.machine.system.services import has_systemd

    if not has_systemd():
        terminal.print_text("This machine has no systemd: keep `vmpool pool run` running.")
