"""`vmpool vmware`: imports VMs directly from vCenter or ESXi."""

import re
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shared.process.control_characters import sanitize_line
from shared.process.text_files import read_text_file
from shared.xenapi.wording import format_size
from vmpool.client.batch import Batch
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError, UsageError, interruptible, wrap_os_error
from vmpool.client.lookup import find, pool_uuid
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal, is_interactive, read_secret, table

if TYPE_CHECKING:
    from vmpool.importing.vmware.plan import VmwarePlan
    from vmpool.importing.vmware.planning import Assessment
    from vmpool.importing.vmware.vm_import import VmImport

app = typer.Typer(
    help="Import VMs directly from vCenter or ESXi (experimental).", no_args_is_help=True
)

PlanFile = Annotated[
    Path, typer.Argument(metavar="PLAN", help="The file that `vmware plan` has written.")
]
PlannedVms = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[NAME]...",
        help="Names or instance UUIDs of VMs in the plan. Default: all.",
        show_default=False,
    ),
]
VerifyFlag = Annotated[
    bool, typer.Option("--verify", help="After the pass, compare all data with the original.")
]
Server = Annotated[
    str, typer.Argument(metavar="SERVER", help="vCenter or ESXi host, as HOST or HOST:PORT.")
]
Output = Annotated[Path, typer.Option(metavar="FILE", help="The plan file to write.")]
User = Annotated[str, typer.Option(metavar="NAME", help="VMware's user name.")]
PasswordFile = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="File with VMware's password. Default: each command asks."),
]
Fingerprints = Annotated[
    list[str] | None,
    typer.Option(
        metavar="SHA256", help="Trust the certificate with this fingerprint (repeatable)."
    ),
]
Patterns = Annotated[
    list[str] | None,
    typer.Option(metavar="PATTERN", help="Include only these VMs, such as 'web*' (repeatable)."),
]
Sr = Annotated[
    str,
    typer.Option("--sr", metavar="SR", help="SR for the disks. Default: the pool's default SR."),
]
Networks = Annotated[
    list[str] | None,
    typer.Option(metavar="OLD=NEW", help="Map a port group to a network of the pool (repeatable)."),
]
Mounts = Annotated[
    list[str] | None,
    typer.Option(
        metavar="DATASTORE=PATH",
        help="An NFS datastore that is mounted on this machine (repeatable).",
    ),
]
Vddk = Annotated[
    Path | None,
    typer.Option(metavar="DIRECTORY", help="Read the other datastores with this VDDK library."),
]


@app.command("plan")
def plan_import(
    context: typer.Context,
    server: Server,
    *,
    output: Output = Path("vmware.toml"),
    vmware_user: User = "root",
    vmware_password_file: PasswordFile = None,
    fingerprint: Fingerprints = None,
    match: Patterns = None,
    sr: Sr = "",
    network: Networks = None,
    mount: Mounts = None,
    vddk: Vddk = None,
    force: Annotated[bool, typer.Option("--force", help="Replace an existing plan.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Write a plan file, and show each VM's size and obstacles. Nothing else is changed."""
    from vmpool.client.disks import default_sr
    from vmpool.importing.vmware.plan import StateFile, VmwarePlan, lock_plan, write_plan
    from vmpool.importing.vmware.planning import create_plan
    from vmpool.importing.vmware.session import open_session

    terminal, address = Terminal(is_json=as_json), _address(server)
    if output.exists() and not force:
        raise OperationError(f"{output} exists: choose another --output, or use --force")
    with pool_session(context) as client, lock_plan(output):
        plan = VmwarePlan(server=address, user=vmware_user, pool=pool_uuid(client))
        plan.password_file, plan.vddk = _absolute(vmware_password_file), _absolute(vddk)
        plan.mounts = {name: _absolute(x) for name, x in _pairs("--mount", mount).items()}
        plan.networks = _pairs("--network", network)
        sr = client.call("SR.get_uuid", find(client, "SR", sr) if sr else default_sr(client))
        trust, states = partial(_trust, plan, fingerprint or []), StateFile(output, plan.pool)
        trust(address)
        with open_session(plan, partial(_password, plan), terminal) as session:
            found = create_plan(client, session, states, patterns=match or [], sr=sr, trust=trust)
        write_plan(output, plan)
    _print_plan(terminal, output, found)


def _address(server: str) -> str:
    found = re.fullmatch(r"(?:https://)?((?:[\w.-]+|\[[\w:.]+\])(?::\d{1,5})?)(?:/|/sdk)?", server)
    if not found:  # The text is not repeated, because it may contain a password.
        raise UsageError("SERVER must be HOST or HOST:PORT, without a user name or password")
    return found[1]


def _absolute(path: Path | str | None) -> str:
    return str(Path(path).absolute()) if path else ""


def _pairs(option: str, values: list[str] | None) -> dict[str, str]:
    found = {key: value for key, _, value in (x.partition("=") for x in values or ()) if value}
    if len(found) < len(values or ()):
        raise UsageError(f"{option} needs NAME=VALUE, and each name only once")
    return found


def _trust(plan: VmwarePlan, confirmed: list[str], address: str) -> None:
    """Add a server's fingerprint to the plan if the user confirms it, unless the system trusts it."""
    from vmpool.importing.vmware import https

    try:
        https.fetch_certificate(address, plan.fingerprints.get(address, ""))
    except https.UnknownCertificate:
        found = https.fingerprint_of(https.fetch_certificate(address, None))
        text = f"{address} has an unknown certificate with the SHA-256 fingerprint {found}"
        if not any(https.is_same_fingerprint(found, x) for x in confirmed) and not (
            is_interactive() and typer.confirm(f"{sanitize_line(text)}. Trust it?", err=True)
        ):
            raise OperationError(
                f"{text}: compare it on that server, and pass it with --fingerprint"
            ) from None
        plan.fingerprints[address] = found


def _password(plan: VmwarePlan) -> str:
    if not plan.password_file:
        password = read_secret(f"Password of {plan.user} at {plan.server}: ")
    else:
        with wrap_os_error("the file with VMware's password cannot be read"):
            password = read_text_file(Path(plan.password_file).expanduser()).rstrip("\r\n")
    if not password:
        raise UsageError("VMware's password is empty: type it, or name a password file")
    return password


def _print_plan(terminal: Terminal, path: Path, found: list[Assessment]) -> None:
    terminal.print_json({"plan": str(path), "vms": [asdict(x) for x in found]})
    listing = table("VM", "Size", "Used", "Reader", "Import", right=("Size", "Used"))
    for vm in found:
        mode = "blocked" if vm.obstacles else "cold" if vm.cold_reason else "warm"
        listing.add_row(
            vm.name, format_size(vm.size), format_size(vm.used_bytes), ", ".join(vm.readers), mode
        )
    if not terminal.is_json:
        terminal.out.print(listing)
    for reason in dict.fromkeys(x.cold_reason for x in found if x.cold_reason):
        terminal.print_text(f"A cold import keeps the VM off for the whole copy. Cause: {reason}.")
    for vm in found:
        for text in (*vm.obstacles, *vm.warnings):
            terminal.print_text(f"{vm.name}: {text}", "red" if text in vm.obstacles else "yellow")
    used = format_size(sum(x.used_bytes for x in found))
    terminal.print_text(f"Wrote {path}, for {used} of data. This feature is experimental.")


@app.command()
def copy(
    context: typer.Context,
    plan: PlanFile,
    vms: PlannedVms = None,
    *,
    verify: VerifyFlag = False,
    mbit: Annotated[
        int, typer.Option(metavar="MBIT", min=0, help="Rate limit in Mbit/s; 0 is unlimited.")
    ] = 0,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Make one pass. The first pass copies all data, and later passes copy the changes."""
    from vmpool.importing.vmware.cutover import copy_vm

    def run(vm: VmImport) -> tuple[str, dict[str, Any]]:
        result = copy_vm(vm, _confirmation(yes), verifies=verify, mbit=mbit)
        text = f"copied {format_size(result.copied_bytes)} in {result.seconds:.0f} s"
        return text + (", and verified all data" if verify else ""), asdict(result)

    _for_each_vm(context, plan, vms, run, as_json=as_json, skips_released=True)


@app.command("test")
def boot_test(
    context: typer.Context,
    plan: PlanFile,
    vms: PlannedVms = None,
    *,
    expect: Annotated[
        str, typer.Option(metavar="REGEX", help="Console output that shows a successful boot.")
    ] = "",
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="TCP port that shows a successful boot.")
    ] = 0,
    timeout: Annotated[
        float, typer.Option(metavar="SECONDS", min=1, help="Time limit for the boot.")
    ] = 600,
    as_json: JsonFlag = False,
) -> None:
    """Convert and boot a clone of the last pass in an isolated network, and delete the clone."""
    from vmpool.backup.restore.verify import BootCriteria
    from vmpool.importing.vmware.boot_test import boot_clone
    from vmpool.importing.vmware.cutover import recover
    from vmpool.importing.vmware.plan import ImportPhase

    def run(vm: VmImport) -> tuple[str, dict[str, Any]]:
        recover(vm, ImportPhase.COPYING)
        evidence = boot_clone(vm, BootCriteria(expected=expect, port=port, timeout_s=timeout))
        return f"its clone has booted: {evidence}", {"evidence": evidence}

    _for_each_vm(context, plan, vms, run, as_json=as_json, skips_released=True)


@app.command()
def cutover(
    context: typer.Context,
    plan: PlanFile,
    vms: PlannedVms = None,
    *,
    timeout: Annotated[
        float,
        typer.Option(
            metavar="SECONDS", min=0, max=86_400, help="Time limit for the guest's shutdown."
        ),
    ] = 600,
    force: Annotated[
        bool, typer.Option("--force", help="Power the original off if it does not shut down.")
    ] = False,
    verify: VerifyFlag = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Shut the original down, make the last pass, convert the guest, and start it in the pool."""
    from vmpool.importing.vmware.cutover import CutoverOptions, cut_over

    def run(vm: VmImport) -> tuple[str, dict[str, Any]]:
        options = CutoverOptions(is_forced=force, timeout_s=timeout, verifies=verify)
        result = cut_over(vm, _confirmation(yes), options)
        conversion_s = vm.state.conversion_s if vm.planned.convert else 0.0
        times = f" (last pass: {result.seconds:.0f} s, conversion: {conversion_s:.0f} s)"
        text = f"was started in the pool{times}" if result.seconds else "its cutover is complete"
        return text, asdict(result) | {"conversion_seconds": conversion_s}

    _for_each_vm(context, plan, vms, run, as_json=as_json)


@app.command()
def rollback(
    context: typer.Context,
    plan: PlanFile,
    vms: PlannedVms = None,
    *,
    force: Annotated[
        bool,
        typer.Option("--force", help="Power the new VM off, and proceed if it has left the pool."),
    ] = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Block and shut down the new VM, and power the original on. No data is copied back."""
    from vmpool.importing.vmware.cutover import roll_back

    def run(vm: VmImport) -> tuple[str, dict[str, Any]]:
        roll_back(vm, _confirmation(yes), is_forced=force)
        power = "off" if vm.original.status().is_off else "on"
        return f"the original is powered {power}", {"original": power}

    _for_each_vm(context, plan, vms, run, as_json=as_json)


def _confirmation(yes: bool) -> Callable[[str], None]:
    return lambda text: confirm(sanitize_line(text), is_confirmed=yes)


def _for_each_vm(
    context: typer.Context,
    path: Path,
    names: list[str] | None,
    run: Callable[[VmImport], tuple[str, dict[str, Any]]],
    *,
    as_json: bool,
    skips_released: bool = False,
) -> None:
    """Call `run`, which returns its result as text and as JSON, for one VM after the other."""
    from vmpool.importing.vmware.cutover import remove_stale_snapshots
    from vmpool.importing.vmware.plan import ImportPhase, StateFile, lock_plan, read_plan
    from vmpool.importing.vmware.session import open_session
    from vmpool.importing.vmware.vm_import import VmImport

    terminal, plan = Terminal(is_json=as_json), read_plan(path)
    selected = plan.select(names or [])
    terminal.expect_json_array()
    with (
        lock_plan(path),
        pool_session(context) as client,
        interruptible("repeat the command to continue"),
    ):
        if pool_uuid(client) != plan.pool:
            raise OperationError(f"{path} is for the pool {plan.pool}: select it with --server")
        states = StateFile(path, plan.pool)
        if skips_released and not names:
            selected = [
                x
                for x in selected
                if x not in states.vms or states.vms[x].phase is not ImportPhase.RELEASED
            ]
        with open_session(plan, partial(_password, plan), terminal) as session:
            remove_stale_snapshots(session, states)
            batch = Batch(client, terminal, len(selected))
            for uuid in selected:
                with batch.item(plan.vms[uuid].name):
                    text, result = run(vm := VmImport(client, session, states, uuid))
                    new = (vm.copy.record() or {}).get("uuid")
                    terminal.print_json(
                        {"name": vm.name, "instance_uuid": uuid, "uuid": new, **result}
                    )
                    terminal.print_text(f"{vm.name}: {text}")
        batch.finish()
