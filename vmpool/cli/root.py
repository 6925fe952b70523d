"""The root of the `vmpool` command: global options, `xe`, and shell completion."""

import os
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

from shared.process.version import installed_version
from vmpool.cli.typed_values import accept_usual_spellings
from vmpool.client.errors import UsageError
from vmpool.client.options import pool_session
from vmpool.client.second_factor import SecondFactor
from vmpool.client.settings import GlobalOptions

HELP: Final = "Manage a pool of libvirt hosts through a XenServer-compatible API."
# The headings under which `vmpool --help` lists the commands, in this order.
HELP_SECTIONS: Final = {
    "VMs, storage and networks": (
        "vm",
        "image",
        "vdi",
        "sr",
        "network",
        "security-group",
        "group",
        "pci",
        "vmware",
    ),
    "Pool and hosts": ("status", "pool", "host", "master", "ha"),
    "Snapshots, backups and disaster recovery": ("schedule", "backup", "site"),
    "Monitoring": ("top", "alert", "task", "events", "audit"),
    "Troubleshooting": ("why", "doctor", "validate", "log", "support-bundle"),
    "Access control": ("user", "token", "consumer", "totp", "directory"),
    "Automation": ("provider", "inventory"),
    "Trials and development": ("up", "seed-demo", "sim", "lab"),
    "Shell": ("completion",),
}


def help_section(command: str) -> str | None:
    """Return the heading of a top-level command in `vmpool --help`, or None if it has none."""
    return next((title for title, names in HELP_SECTIONS.items() if command in names), None)


class _RootGroup(TyperGroup):
    """The top-level command group, which lists its commands in the order of HELP_SECTIONS."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the global options. For shell completion, first enable that of object names."""
        if ctx.resilient_parsing:
            from vmpool.cli.completion import add_completions

            add_completions(self)
        else:
            accept_usual_spellings(self)
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of the loaded commands. Those without a heading come last."""
        ordered = [name for names in HELP_SECTIONS.values() for name in names]
        return [name for name in dict.fromkeys([*ordered, *self.commands]) if name in self.commands]


app = typer.Typer(
    name="vmpool",
    cls=_RootGroup,
    help=HELP,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    epilog="XenServer's xe syntax is also supported: vmpool vm-start uuid=… on=…, vm-list "
    "params=…, vm-param-set …",
    context_settings={"help_option_names": ["-h", "--help"]},
)


AtOption = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="Show the pool's state at a past time: a duration ago (2h, 15m), an ISO 8601 "
        "time, or an event sequence number.",
    ),
]
ServerOption = Annotated[
    str,
    typer.Option(
        metavar="URL",
        help="URL of the pool: http://HOST:PORT, https://HOST or unix:/PATH. Separate "
        "multiple URLs with commas. Default: VMPOOL_SERVER, then the server in the "
        "data directory, then http://127.0.0.1:8080.",
    ),
]
UserOption = Annotated[
    str,
    typer.Option(
        metavar="USER", help="User to log in as. Default: the user in the data directory, or root."
    ),
]
PasswordOption = Annotated[str, typer.Option(hidden=True, help="The password given with xe's -pw.")]
DataOption = Annotated[
    str,
    typer.Option(
        metavar="DIR",
        help="Data directory that contains vmpool.json. Default: VMPOOL_DATA, then "
        "./.vmpool, ~/.vmpool or /etc/vmpool.",
    ),
]
CaFileOption = Annotated[
    str,
    typer.Option(
        metavar="FILE",
        help="CA certificate of the server (PEM). Default: the one in the data directory.",
    ),
]


def _print_version(is_requested: bool) -> None:
    if is_requested:
        print(f"vmpool {installed_version()}")
        raise typer.Exit


InsecureFlag = Annotated[
    bool, typer.Option("--insecure", help="Do not verify the server's certificate.")
]
OtpOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="CODE",
        help="One-time code or recovery code. Prompted for if it is required and omitted.",
    ),
]
PasswordFileOption = Annotated[
    str,
    typer.Option(
        metavar="FILE",
        help="File that contains the password on its first line. Default: VMPOOL_PASSWORD_FILE.",
    ),
]
VersionFlag = Annotated[
    bool,
    typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version."),
]


@app.callback()
def _global_options(
    context: typer.Context,
    *,
    server: ServerOption = "",
    user: UserOption = "",
    password: PasswordOption = "",
    password_file: PasswordFileOption = "",
    otp: OtpOption = None,
    data: DataOption = "",
    ca_file: CaFileOption = "",
    insecure: InsecureFlag = False,
    at: AtOption = "",
    version: VersionFlag = False,
) -> None:
    context.call_on_close((second_factor := SecondFactor(otp or ())).close)
    context.obj = GlobalOptions(
        server=server,
        user=user,
        password=password,
        password_file=password_file,
        data=data,
        ca_file=ca_file,
        is_insecure=insecure,
        at=_parse_at(at),
        second_factor=second_factor,
    )


def _parse_at(text: str) -> str:
    """Return the value of --at as an ISO 8601 time. "" and event numbers are unchanged.

    A duration such as "2h" means that long ago.
    """
    if not text or text.isdecimal():
        return text
    from datetime import UTC, datetime

    from vmpool.client.output.sizes import parse_time

    return parse_time(text, datetime.now(UTC)).isoformat()


def completion(
    shell: Annotated[
        str, typer.Argument(metavar="SHELL", help="bash, zsh or fish. Default: $SHELL.")
    ] = "",
) -> None:
    """Print the shell completion script.

    To enable completion, run: source <(vmpool completion bash)
    """
    import subprocess

    from shared.process.own_python import PYTHON_COMMAND

    name = shell or Path(os.environ.get("SHELL", "bash")).name
    if name not in {"bash", "zsh", "fish"}:
        raise UsageError(f"unsupported shell {name}: use bash, zsh or fish")
    environment = {**os.environ, "_VMPOOL_COMPLETE": f"source_{name}"}
    argv = [*PYTHON_COMMAND, "-c", "from vmpool.cli.app import main; main([])"]
    printed = subprocess.run(argv, env=environment, check=False, capture_output=True, text=True)
    print(printed.stdout, end="")
    raise typer.Exit(printed.returncode)


@app.command(
    "xe",
    hidden=True,
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    epilog="Every API method is a verb of the form <class>-<method>, with its parameters as "
    "keys. uuid= also accepts a name.",
)
def xe_command(
    context: typer.Context,
    verb: Annotated[
        str,
        typer.Argument(
            metavar="VERB",
            help="An xe verb such as vm-list, vm-start or vm-param-set. `help` lists all "
            "verbs, and `help WORD` lists the verbs that contain WORD.",
        ),
    ],
) -> None:
    """Run a command in XenServer's xe syntax: VERB key=value… [--minimal] [--multiple] [--json]."""
    from vmpool.cli.xe import command as xe
    from vmpool.cli.xe.arguments import parse_arguments

    if verb == "help":
        print("\n".join(xe.help_on(context.args)))
        return
    xe.validate_verb(verb)  # Report a typing error before asking for a password.
    parse_arguments(context.args)
    with pool_session(context) as client:
        xe.run(client, verb, context.args)
