"""`vmpool`: the command line of the pool, a XenAPI client with a terminal's manners.

Exit codes: 0 done; 1 refused by the pool, or not to be found in it; 2 the command line means nothing; 3 no server answers;
130 interrupted, and what was asked for goes on. By the name xe all failures are 1.

Rules: xe's spellings are translated before typer sees them; whatever goes wrong is one line, never a traceback; what is
heavy is imported by the command that needs it.
"""

import io
import os
import sys
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from client.errors import EXIT_REFUSED, CliError, Interrupted, Misused, Refused
from client.options import JsonFlag, pool_of
from client.settings import GlobalOptions

AT: Final = "--at"
VALUED: Final = ("--server", "--user", "--password", "--password-file", "--data", "--ca-file", AT)
XE: Final = "xe"
OWN_DASHED: Final = frozenset({"seed-demo", "support-bundle"})
DEBUG: Final = "VMPOOL_DEBUG"
OWN: Final = ("status", "seed-demo", "completion", XE)
# Where the others are, below cli. Only what is called is imported: all of it takes longer than most commands.
GROUPS: Final = {
    "vm": "vm.command:app",
    "vdi": "disks.vdi:app",
    "sr": "disks.sr:app",
    "backup": "backup.command:app",
    "site": "site.command:app",
    "host": "commands.host:app",
    "network": "commands.network:app",
    "group": "commands.group:app",
    "schedule": "commands.schedule:app",
    "message": "commands.message:app",
    "task": "commands.task:app",
    "master": "commands.master:app",
    "user": "commands.user:app",
    "token": "commands.token:app",
    "pool": "commands.ha:pool_app",
    "ha": "commands.ha:app",
    "log": "log.verify:app",
    "lab": "up.lab:app",
}
# Commands of these groups that are in other folders than their group.
MORE: Final = {
    "vm": {
        "protect": "commands.ha:protect",
        "set": "vm.settings:set_vm",
        "import": "disks.vm_import:import_vm",
        "export": "disks.vm_export:export_vm",
    },
    "network": {"bridge": "up.bridge:bridge", "set": "commands.settings:set_network"},
    "host": {"revoke": "up.machine:revoke", "remove": "up.removal:remove"},
    "pool": {
        "init": "up.machine:init",
        "token": "up.machine:token",
        "join": "up.machine:join",
        "find": "up.machine:find",
        "rejoin": "up.machine:rejoin",
        "run": "up.machine:run",
        "storage": "up.storage:storage",
        "update": "up.update:update",
        "backup": "log.backup:backup",
        "restore": "log.backup:restore",
        "set": "commands.settings:set_pool",
    },
}
COMMANDS: Final = {
    "top": "commands.top:top",
    "events": "log.events:events",
    "audit": "log.events:audit",
    "why": "log.why:why",
    "up": "up.command:up",
    "doctor": "up.machine:doctor",
    "support-bundle": "log.support_bundle:support_bundle",
    "sim": "sim.command:sim",
}
HELP: Final = "A pool of libvirt hosts with XenServer's API: run it, watch it, ask its history."

app = typer.Typer(
    name="vmpool",
    help=HELP,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    epilog="xe's spellings work too: vmpool vm-start uuid=… on=…, vm-list params=…, vm-param-set …",
    context_settings={"help_option_names": ["-h", "--help"]},
)


def main(arguments: list[str] | None = None) -> None:
    """Run one command and exit."""
    words = sys.argv[1:] if arguments is None else arguments
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # by a question mark where there is no UTF-8
    try:
        words = translated([XE, *words] if is_called_xe(sys.argv[0]) else words)
        words = moment_first(words)
        place = command_place(words)
        if place is None and "--version" in words:
            _print_version()  # without all that commands need
            return
        wire(*([] if place is None else words[place : place + 2]))
        app(words, prog_name="vmpool")
    except CliError as error:
        complain(error_text(error))
        # XenServer's xe has one for everything.
        is_told_apart = isinstance(error, Interrupted) or not is_called_xe(sys.argv[0])
        sys.exit(error.exit_code if is_told_apart else EXIT_REFUSED)
    except KeyboardInterrupt:  # before the command has begun, or where it leaves nothing behind
        sys.exit(Interrupted.exit_code)
    except PermissionError as error:
        complain(
            f"{error.filename or 'a file'}: permission denied. On a machine of a pool, use sudo"
        )
        sys.exit(1)
    except Exception as error:  # the last line of defence: people get a sentence
        if os.environ.get(DEBUG):
            raise
        complain(
            f"internal error of vmpool, please report it: {error!r} ({DEBUG}=1 prints a traceback)"
        )
        sys.exit(1)


def error_text(error: CliError) -> str:
    """Return an error in one line."""
    if isinstance(error, Refused):
        from client.output.advice import explain

        return explain(error)
    return str(error)


def complain(text: str) -> None:
    """Print an error."""
    from rich.text import Text

    from client.output.render import Terminal

    line = Text.assemble(("vmpool: ", "bold red"), text)
    Terminal().err.print(line, soft_wrap=True)


def is_called_xe(program: str) -> bool:
    """Return whether the program was started by a link that has XenServer's name."""
    return Path(program).name == XE


def translated(words: list[str]) -> list[str]:
    """Return the arguments with xe's spelling made a command of its own: vm-start uuid=… is xe vm-start uuid=…."""
    place = command_place(words)
    if place is not None and words[place] == XE:
        from cli.xe.options import options_first

        return [*words[:place], *options_first(words[place + 1 :], own=VALUED)]
    if place is None or words[place] in OWN_DASHED or "-" not in words[place]:
        return words
    return [*words[:place], XE, *words[place:]]


def moment_first(words: list[str]) -> list[str]:
    """Return the arguments with `--at MOMENT` in front, as it is often added to a command that was just typed."""
    own = words[: words.index("--")] if "--" in words else words
    place = next((place for place, word in enumerate(own) if word.partition("=")[0] == AT), None)
    if place is None:
        return words
    end = place + (1 if "=" in words[place] else 2)
    if end > len(own):
        raise Misused(f"{AT} needs a moment: 2h, for instance")
    return [*words[place:end], *words[:place], *words[end:]]


def command_place(words: list[str]) -> int | None:
    """Return where the command's name stands, behind the global options."""
    place = 0
    while place < len(words):
        word = words[place]
        if not word.startswith("-"):
            return place
        place += 2 if word in VALUED else 1
    return None


MomentOption = Annotated[
    str,
    typer.Option(
        metavar="MOMENT",
        help="Show the pool as it was: 2h or 15m ago, ISO 8601, or the number of an event.",
    ),
]


def _print_version() -> None:
    from importlib.metadata import version

    print(f"vmpool {version('vmpool')}")


def _version(is_asked: bool) -> None:
    if is_asked:
        _print_version()
        raise typer.Exit


InsecureFlag = Annotated[
    bool, typer.Option("--insecure", help="Do not verify the server's certificate.")
]
VersionFlag = Annotated[
    bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")
]


@app.callback()
def _global(
    context: typer.Context,
    *,
    server: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="The pool: http://HOST:PORT, https://HOST or unix:/PATH; several with commas. Else VMPOOL_SERVER,"
            " else the pool of `vmpool up` in the data folder, else http://127.0.0.1:8080.",
        ),
    ] = "",
    user: Annotated[
        str, typer.Option(help="User to log in as; else the data folder's, else root.")
    ] = "",
    password: Annotated[str, typer.Option(hidden=True, help="For xe's -pw.")] = "",
    password_file: Annotated[
        str,
        typer.Option(
            metavar="FILE",
            help="File with the password on its first line; else VMPOOL_PASSWORD_FILE.",
        ),
    ] = "",
    data: Annotated[
        str,
        typer.Option(
            metavar="DIR",
            help="Data folder with vmpool.json; else VMPOOL_DATA, else ./.vmpool, else ~/.vmpool.",
        ),
    ] = "",
    ca_file: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="CA certificate of the server (PEM); else the one of `vmpool up`."
        ),
    ] = "",
    insecure: InsecureFlag = False,
    at: MomentOption = "",
    version: VersionFlag = False,
) -> None:
    context.obj = GlobalOptions(
        server=server,
        user=user,
        password=password,
        password_file=password_file,
        data=data,
        ca_file=ca_file,
        is_insecure=insecure,
        at=_moment(at),
    )


def _moment(text: str) -> str:
    if not text or text.isdecimal():
        return text
    from datetime import UTC, datetime

    from client.output.sizes import parse_moment

    return parse_moment(text, datetime.now(UTC)).isoformat()


@app.command()
def status(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Show a summary of the pool."""
    from cli.commands import status as glance
    from client.output.render import Terminal

    terminal = Terminal(is_json=as_json)
    with pool_of(context) as client:
        pool, server = glance.read_pool(client), client.server
    if terminal.is_json:
        terminal.show(pool)
    else:
        terminal.out.print(glance.draw(pool, server, terminal))


@app.command("seed-demo")
def seed_demo(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Create two templates and a few halted VMs, unless they exist."""
    from cli.commands.demo import seed
    from client.output.render import Terminal

    terminal = Terminal(is_json=as_json)
    with pool_of(context) as client:
        seeded = seed(client)
    if terminal.is_json:
        terminal.show(seeded)
        return
    for one in seeded:
        kind = "template" if one["is_a_template"] else "VM"
        terminal.say(
            f"{one['name_label']:<12} {kind:<9} {'created' if one['made'] else 'exists already'}"
        )


@app.command()
def completion(
    shell: Annotated[str, typer.Argument(help="bash, zsh or fish; else yours.")] = "",
) -> None:
    """Print the script for shell completion: source <(vmpool completion bash)."""
    import subprocess

    from shared.process.own_python import OWN_PYTHON

    name = shell or Path(os.environ.get("SHELL", "bash")).name
    if name not in {"bash", "zsh", "fish"}:
        raise Misused(f"{name} is not supported: bash, zsh or fish")
    environment = {**os.environ, "_VMPOOL_COMPLETE": f"source_{name}"}
    argv = [*OWN_PYTHON, "-c", "from cli.app import main; main([])"]
    printed = subprocess.run(argv, env=environment, check=False, capture_output=True, text=True)
    print(printed.stdout, end="")
    raise typer.Exit(printed.returncode)


@app.command(
    XE,
    hidden=True,
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    epilog="Every message of the API is a verb, <class>-<message>, its parameters are keys; uuid= also takes a name.",
)
def xe_command(
    context: typer.Context,
    verb: Annotated[
        str,
        typer.Argument(
            help="Like vm-list, vm-start, vm-param-set; `help` lists all, `help WORD` those with it."
        ),
    ],
) -> None:
    """Do what XenServer's xe would: VERB key=value… [--minimal] [--multiple] [--json]."""
    from cli.xe import command as xe
    from cli.xe.arguments import parse_arguments

    if verb == "help":
        print("\n".join(xe.help_on(context.args)))
        return
    xe.check(verb)  # Report a typing error before asking for a password.
    parse_arguments(context.args)
    with pool_of(context) as client:
        xe.run(client, verb, context.args)


def wire(name: str = "", command: str = "") -> None:
    """Add the command of this name, or of its group; all of them where there is none, for help and suggestions."""
    is_known = name in OWN or name in GROUPS or name in COMMANDS
    app.registered_groups.clear()
    for group in GROUPS:
        if group == name or not is_known:
            app.add_typer(_group(group, command), name=group)
    for each in COMMANDS:
        if each == name or not is_known:
            _add_command(each)


@cache
def _group(name: str, wanted: str) -> typer.Typer:
    group: typer.Typer = _load(GROUPS[name])
    own = {
        each.name or each.callback.__name__.replace("_", "-")
        for each in group.registered_commands
        if each.callback
    }
    for command, place in MORE.get(name, {}).items():
        if command not in own and (command == wanted or wanted not in {*own, *MORE[name]}):
            group.command(command)(_load(place))
    return group


@cache
def _add_command(name: str) -> None:
    app.command(name)(_load(COMMANDS[name]))


def _load(place: str) -> Any:
    module, _, name = place.partition(":")
    return getattr(import_module(f"cli.{module}"), name)


if __name__ == "__main__":
    main()
