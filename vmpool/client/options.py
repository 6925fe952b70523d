"""Options and arguments that many commands share, and the login to the selected pool."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import GlobalOptions, resolve_target


def options_of(context: typer.Context) -> GlobalOptions:
    """Return the global options, which precede the command name."""
    options = context.find_root().obj
    return options if isinstance(options, GlobalOptions) else GlobalOptions()


def given_options(context: typer.Context) -> list[str]:
    """Return the names of the parameters that are on the command line, such as `--limit`.

    Parameters that come from an environment variable or a default are omitted.
    """
    return [
        parameter.opts[0]
        for parameter in context.command.params
        if (source := context.get_parameter_source(parameter.name or ""))
        and source.name == "COMMANDLINE"
    ]


@contextmanager
def pool_session(context: typer.Context) -> Iterator[PoolClient]:
    """Yield a client that is logged in to the pool that the global options select.

    A command that polls the pool keeps waiting across a leader change.
    """
    with open_client(resolve_target(options_of(context))) as client:
        client.repeats_reads = True
        yield client


JsonFlag = Annotated[bool, typer.Option("--json", help="Print the output as JSON.")]
TimeZoneOption = Annotated[
    str | None,
    typer.Option(
        metavar="ZONE",
        help="Time zone of the schedule, such as Europe/Berlin. A new schedule uses the "
        "pool's time zone by default.",
    ),
]
DisconnectedFlag = Annotated[
    bool,
    typer.Option(
        "--disconnected", help="Keep the NICs disconnected until `vmpool vm connect-nic` is run."
    ),
]
ForceChangeFlag = Annotated[
    bool, typer.Option("--force", help="Make the change even if a VM could then not start.")
]
YesFlag = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
NoWaitFlag = Annotated[
    bool,
    typer.Option("--no-wait", help="Print the task's UUID instead of waiting for it to finish."),
]
OvercommitFlag = Annotated[
    bool,
    typer.Option(
        "--allow-overcommit",
        help="Proceed even if the pool could then not restart all protected VMs after a host "
        "failure.",
    ),
]
VmName = Annotated[str, typer.Argument(metavar="VM", help="Name, UUID or reference.")]
VmNames = Annotated[
    list[str] | None,
    typer.Argument(metavar="[VM]...", help="Names, UUIDs or references.", show_default=False),
]
VmTags = Annotated[
    list[str] | None,
    typer.Option(
        "--tag",
        metavar="TAG",
        help="Select the VMs with this tag or a nested one, as `vm list --tag` does (repeatable).",
    ),
]
HostName = Annotated[str, typer.Argument(metavar="HOST", help="Name, UUID or reference.")]
NewVmName = Annotated[
    str, typer.Argument(metavar="NAME", help="Name of the VM. It does not have to be unique.")
]
NameOption = Annotated[
    str,
    typer.Option(
        "--name", metavar="NAME", help="Name of the VM, as an alternative to the argument."
    ),
]
FirmwareOption = Annotated[str, typer.Option(metavar="bios|uefi", help="Firmware of the VM.")]
OsOption = Annotated[
    str,
    typer.Option(
        "--os", metavar="windows|linux", help="Operating system, which selects default settings."
    ),
]
SecureBootFlag = Annotated[
    bool,
    typer.Option(
        "--secure-boot", help="Use UEFI with Secure Boot, which boots only signed systems."
    ),
]
TpmFlag = Annotated[bool, typer.Option("--tpm", help="Add a TPM 2.0, which Windows 11 requires.")]
NetworksOption = Annotated[
    list[str] | None,
    typer.Option(
        "--network",
        metavar="NETWORK",
        help="Add a NIC on this network (repeatable), or 'none' for no NIC. Default: the "
        "network that the most hosts are attached to.",
    ),
]
