"""`vmpool pool patch`: previews the operating system's updates, and installs them on all machines."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final

import typer

from shared.xenapi.patching import REBOOT_TIMEOUT_S_DEFAULT, PatchGuests
from vmpool.client.confirmation import confirm
from vmpool.client.errors import Interrupted, OperationError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, OvercommitFlag, YesFlag, options_of
from vmpool.client.output.patches import (
    Preview,
    describe_downtime,
    describe_obstacles,
    describe_option,
    possible_methods,
)
from vmpool.client.output.render import Terminal, is_interactive
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.retry import POLL_INTERVAL_S, retry_until_success
from vmpool.client.settings import Target, resolve_target
from vmpool.machine.jobs.rolling_update import READY_TIMEOUT_S, fetch_machines

_WARNING: Final = (
    "The machines are patched one at a time, in this order. A package can also request a reboot "
    "that is not expected."
)
_ACTIONS: Final = {
    "stay": "keeps running",
    "blocked": "cannot leave with these options",
    "migrate": "migrates to {destination} and back",
    "move": "moves with its disks to {destination}, and stays there",
    "suspend": "is suspended, {downtime}",
    "shutdown": "is shut down and started again, {downtime}",
}

HostsArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="[HOST]...", help="The machines to patch. Default: all."),
]
GuestsOption = Annotated[
    PatchGuests,
    typer.Option(
        metavar="migrate|move|suspend|shutdown",
        help="What happens on a host that must reboot, if not all its VMs can migrate: the run "
        "stops (migrate), or they move with their disks, are suspended or are shut down. "
        "Default: the pool's settings.",
        show_default=False,
    ),
]
RebootTimeoutOption = Annotated[
    int, typer.Option(metavar="SECONDS", help="Stop if a reboot takes longer than this.")
]


def patch(
    context: typer.Context,
    hosts: HostsArgument = None,
    *,
    security: Annotated[bool, typer.Option("--security", help="Only security updates.")] = False,
    guests: GuestsOption = PatchGuests.DEFAULT,
    check: Annotated[bool, typer.Option("--check", help="Only show the preview.")] = False,
    allow_overcommit: OvercommitFlag = False,
    reboot_timeout: RebootTimeoutOption = REBOOT_TIMEOUT_S_DEFAULT,
    yes: YesFlag = False,
    is_cancel: Annotated[
        bool, typer.Option("--end", help="End the run. An installation or a reboot finishes.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Install the operating system's updates on one machine at a time.

    A preview comes first. A host is evacuated and rebooted only if an update needs that. The run
    stops at the first error, and repeating the command resumes it.
    """
    target, terminal = resolve_target(options_of(context)), Terminal(is_json=as_json)
    if is_cancel:
        _end_run(target, terminal)
        return
    with open_client(target) as client:
        machines = [_find_machine(client, name) for name in hosts or ()]
        run = _fetch_run(client)
    is_stopped = "patch" in run and "error" in run
    if run.get("patch") != "install":
        _check_packages(target, terminal, machines)
    elif is_stopped:
        terminal.print_note(f"The last run has stopped: {run['error']}.", "yellow")
    options: list[object] = [security, guests.value, allow_overcommit]
    previews = _fetch_previews(target, machines, options)
    if run.get("patch") == "install" and not (is_stopped or check):
        terminal.print_note("A run is in progress. It keeps its own options.")
    else:
        _print_previews(terminal, previews)
        if check or not (is_stopped or any(map(_has_work, previews))):
            terminal.print_json({"patched": False, "machines": previews})
            _raise_obstacles(previews, with_guests=False)
            return
        if not is_stopped:  # A resumed run checks again, and decides for itself.
            _settle_guests(target, terminal, (machines, options), previews, asks=not yes)
        confirm(_WARNING, is_confirmed=yes)
        with open_client(target) as client:
            client.call("pool.patch", machines, *options, reboot_timeout)
    _follow_run(target, terminal, timeout_s=READY_TIMEOUT_S + reboot_timeout)
    _print_result(terminal, _fetch_previews(target, machines, options))


def _find_machine(client: PoolClient, name: str) -> str:
    """Return the UUID of a host, or of a machine without one."""
    (pool,) = client.call("pool.get_all_records").values()
    if not client.call("host.get_by_name_label", name):
        for uuid, machine in pool["machines"].items():
            if name in {uuid, machine["name"]}:
                return str(uuid)
    return str(client.call("host.get_uuid", find(client, "host", name)))


def _fetch_run(client: PoolClient) -> dict[str, str]:
    return dict(client.call("pool.get_software_update", *client.call("pool.get_all")))


def _end_run(target: Target, terminal: Terminal) -> None:
    with open_client(target) as client:
        if is_found := "patch" in _fetch_run(client):
            client.call("pool.set_software_update", *client.call("pool.get_all"), {})
    terminal.print_json({"cancelled": is_found})
    terminal.print_text(
        "The run has been ended. An installation or a reboot that has begun finishes. If HA is "
        "still paused after that, run `vmpool ha resume`."
        if is_found
        else "No patch run is in progress."
    )


def _check_packages(target: Target, terminal: Terminal, machines: Sequence[str]) -> None:
    with open_client(target) as client:
        client.call("pool.check_packages", machines)
    with terminal.track_task("Checking for updates") as meter:
        meter(0.0, "this can take two minutes")
        while (
            retry_until_success(target, _fetch_run, timeout_s=READY_TIMEOUT_S).get("patch")
            == "check"
        ):
            time.sleep(POLL_INTERVAL_S)


def _fetch_previews(
    target: Target, machines: Sequence[str], options: Sequence[object]
) -> list[Preview]:
    """Return the previews of these machines, by default of all, in the order of the run."""

    def fetch(client: PoolClient) -> list[Preview]:
        uuids = machines or client.call("pool.get_patch_status")
        order = {x.name: index for index, x in enumerate(fetch_machines(client))}
        previews = (client.call("pool.preview_patch", uuid, *options) for uuid in uuids)
        return sorted(previews, key=lambda x: order.get(x["name"], -1))

    return retry_until_success(target, fetch, timeout_s=READY_TIMEOUT_S)


def _has_work(preview: Preview) -> bool:
    can_migrate = any(vm["destination"] != NULL for vm in preview["outdated"])
    return not preview["disabled"] and bool(
        preview["updates"] or preview["reboot_reasons"] or can_migrate
    )


def _raise_obstacles(previews: Sequence[Preview], *, with_guests: bool) -> None:
    enabled = (each for each in previews if not each["disabled"])
    if found := [line for x in enabled for line in describe_obstacles(x, with_guests=with_guests)]:
        raise OperationError(f"nothing was changed: {'; '.join(found)}")


def _settle_guests(
    target: Target,
    terminal: Terminal,
    request: tuple[Sequence[str], list[object]],
    previews: list[Preview],
    *,
    asks: bool,
) -> None:
    """Ask what happens to guests that cannot migrate, and put the answer into the request's options.

    Raises:
        OperationError: the run would not start.
    """
    _raise_obstacles(previews, with_guests=False)
    machines, options = request
    blocked = [x for x in previews if not (x["disabled"] or x["method"])]
    choices = [x.value for x in PatchGuests if all(x in possible_methods(y) for y in blocked)]
    if blocked and choices and asks and is_interactive():
        question = f"What shall happen to these guests ({', '.join(choices)})?"
        while (answer := typer.prompt(question, err=True, prompt_suffix=" ")) not in choices:
            terminal.print_note(f"{answer} is not one of the choices.")
        options[1] = answer
        previews = _fetch_previews(target, machines, options)
        _print_previews(terminal, previews)
    _raise_obstacles(previews, with_guests=True)


def _print_previews(terminal: Terminal, previews: Sequence[Preview]) -> None:
    for preview in previews:
        terminal.print_text(f"{preview['name']}: {_summarize(preview)}", "bold")
        for line in () if preview["disabled"] else _describe(preview):
            terminal.print_text(f"  {line}")


def _summarize(preview: Preview) -> str:
    if preview["disabled"]:
        return f"skipped, because {preview['disabled']}"
    count, security = len(preview["updates"]), sum(x["is_security"] for x in preview["updates"])
    more = " or more" if int(preview["omitted"]) else ""
    updates = f"{count}{more} update{'s' * (count != 1)} ({security} for security)"
    reboot = "reboot expected" if preview["reboot_reasons"] else "no reboot expected"
    return f"{updates if count else 'no updates'}, {reboot}"


def _describe(preview: Preview) -> Iterator[str]:
    """Yield the lines about a machine's packages, its reboot and its guests."""
    for each in preview["updates"]:
        security = " (security)" if each["is_security"] else ""
        yield f"{each['package']} {each['installed'] or 'new'} -> {each['available']}{security}"
    yield from _describe_kept_back(preview)
    if reasons := preview["reboot_reasons"]:
        pause = " HA is paused for the reboot." if preview["pauses_HA"] else ""
        yield f"Reboot: {'; '.join(reasons)}.{pause}"
    for vm in preview["guests"] if _has_work(preview) else ():
        downtime = describe_downtime(int(vm["downtime"]))
        action = _ACTIONS[vm["action"]].format(destination=vm["destination"], downtime=downtime)
        yield f"VM {vm['name']} {action}."
    for vm in () if reasons else preview["outdated"]:
        effect = "keeps it until its next start" if vm["destination"] == NULL else "migrates twice"
        yield f"VM {vm['name']} runs an old QEMU, and {effect}."
    if not preview["method"]:
        options: Mapping[str, Mapping[str, object]] = preview["options"]
        for method in (x.value for x in PatchGuests if x in options and x != PatchGuests.MIGRATE):
            yield f"--guests {method} {describe_option(method, options[method])}."


def _describe_kept_back(preview: Preview) -> Iterator[str]:
    if preview["kept_back"]:
        yield f"Kept back, because held or in need of a removal: {', '.join(preview['kept_back'])}."


def _follow_run(target: Target, terminal: Terminal, *, timeout_s: float) -> None:
    """Show the run's progress until it ends. The pool may be unreachable for `timeout_s`.

    Raises:
        OperationError: The run has stopped.
        Interrupted: The user pressed Ctrl-C. The run continues.
    """
    try:
        with terminal.track_task("Patching") as meter:
            while run := retry_until_success(target, _fetch_run, timeout_s=timeout_s):
                if problem := run.get("error"):
                    raise OperationError(
                        f"the run stopped: {problem}. Fix the problem, then repeat the command "
                        "to continue"
                    )
                meter(0.0, run.get("step", ""))
                time.sleep(POLL_INTERVAL_S)
    except KeyboardInterrupt:
        raise Interrupted(
            "the run continues in the background: repeat the command to follow it, or end it with "
            "`vmpool pool patch --end`"
        ) from None


def _print_result(terminal: Terminal, previews: Sequence[Preview]) -> None:
    terminal.print_json({"patched": True, "machines": previews})
    terminal.print_text("The run has ended.", "green")
    for preview in previews:
        terminal.print_text(f"{preview['name']}: {_summarize(preview)}")
        for line in _describe_kept_back(preview):
            terminal.print_text(f"  {line}")
        if names := ", ".join(vm["name"] for vm in preview["outdated"]):
            terminal.print_text(
                f"  These VMs run an old QEMU until you stop and start them: {names}."
            )
