"""The entry point of `vmpool`, the pool's command-line XenAPI client.

Exit codes:
- 0: success.
- 1: the pool rejected the request, an object was not found, or the operation failed.
- 2: the command line is invalid.
- 3: no server responds.
- 130: the command was interrupted. A task that it started continues.

If the program is invoked as `xe`, every failure except an interruption has the code 1.

Commands in xe syntax are translated before typer parses them. An error is printed without a
traceback, and with --json also as JSON (docs/reference/cli.md).

To start quickly, each command imports its own heavy dependencies, and typer is
imported only when it is needed.
"""

import gc
import io
import os
import sys
from contextlib import nullcontext
from copy import copy
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from shared.process.version import installed_version
from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    UsageError,
)
from vmpool.client.exit_codes import EXIT_INTERRUPTED, EXIT_REFUSED, EXIT_USAGE, exit_code_of
from vmpool.client.output.json_results import Results, collect_results, error_document

if TYPE_CHECKING:
    import typer

AT_OPTION: Final = "--at"
OPTIONS_WITH_VALUE: Final = (
    "--server",
    "--user",
    "--password",
    "--password-file",
    "--data",
    "--ca-file",
    "--otp",
    AT_OPTION,
)
XE: Final = "xe"
NATIVE_HYPHENATED_COMMANDS: Final = frozenset({"security-group", "seed-demo", "support-bundle"})
DEBUG_VARIABLE: Final = "VMPOOL_DEBUG"
# Set by the shell when it asks for completions.
COMPLETION_VARIABLE: Final = "_VMPOOL_COMPLETE"
# The location of each command group, as "module:attribute" within vmpool.cli. Only the invoked one
# is imported, because importing all of them takes longer than most commands run.
GROUPS: Final = {
    "vm": "vm.command:app",
    "image": "commands.image:app",
    "vdi": "disks.vdi:app",
    "sr": "commands.sr:app",
    "backup": "backup.command:app",
    "site": "site.command:app",
    "vmware": "commands.vmware:app",
    "host": "commands.host:app",
    "network": "commands.network:app",
    "security-group": "commands.security_group:app",
    "group": "commands.group:app",
    "pci": "commands.pci:app",
    "schedule": "commands.schedule:app",
    "alert": "commands.alert:app",
    "task": "commands.task:app",
    "master": "commands.master:app",
    "user": "commands.user:app",
    "token": "commands.token:app",
    "consumer": "log.consumer:app",
    "totp": "commands.totp:app",
    "directory": "commands.directory:app",
    "pool": "pool.group:app",
    "ha": "commands.ha:app",
    "log": "log.verify:app",
    "provider": "commands.provider:app",
    "lab": "commands.lab:app",
}
# Subcommands that are defined in a different module from their group.
SUBCOMMANDS: Final = {
    "vm": {
        "destroy": "vm.destroy:destroy",
        "create": "vm.create:create",
        "install": "vm.install:install",
        "migrate": "vm.migrate:migrate",
        "snapshot": "vm.snapshot_clone:snapshot",
        "revert": "vm.snapshot_clone:revert",
        "clone": "vm.snapshot_clone:clone",
        "copy": "vm.snapshot_clone:copy",
        "replicate": "vm.replicas:replicate",
        "restore-points": "vm.replicas:list_restore_points",
        "failover": "vm.replicas:failover",
        "protect": "commands.ha:protect",
        "set": "vm.settings:set_vm",
        "update-certificates": "vm.certificates:update_certificates",
        "memory": "vm.resize:memory",
        "vcpus": "vm.resize:vcpus",
        "upgrade-hardware": "vm.hardware:upgrade_hardware",
        "rename": "vm.settings:rename",
        "add-tag": "vm.settings:add_tag",
        "remove-tag": "vm.settings:remove_tag",
        "add-disk": "vm.hotplug:add_disk",
        "detach-disk": "vm.hotplug:detach_disk",
        "destroy-disk": "vm.hotplug:destroy_disk",
        "accept-disk-loss": "vm.disk_loss:accept_disk_loss",
        "eject-cd": "vm.hotplug:eject_cd",
        "add-nic": "vm.hotplug:add_nic",
        "remove-nic": "vm.hotplug:remove_nic",
        "add-pci": "vm.pci:add_pci",
        "remove-pci": "vm.pci:remove_pci",
        "exclude-disk": "vm.hotplug:exclude_disk",
        "include-disk": "vm.hotplug:include_disk",
        "remove-usb": "vm.usb:remove_usb",
        "limit-disk": "vm.hotplug:limit_disk",
        "limit-nic": "vm.hotplug:limit_nic",
        "connect-nic": "vm.hotplug:connect_nic",
        "disconnect-nic": "vm.hotplug:disconnect_nic",
        "import": "vm.vm_import:import_vm",
        "convert": "vm.convert:convert",
        "export": "vm.vm_export:export_vm",
    },
    "ha": {
        "forecast": "commands.forecast:forecast",
        "daily-forecast": "commands.ha_report:daily_forecast",
        "report": "commands.ha_report:report",
    },
    "sr": {
        "accept-rollback": "commands.sr_rollback:accept_rollback",
        "create": "commands.sr_create:create",
        "relocate": "commands.sr_relocate:relocate",
        "set-password": "commands.sr_create:set_password",
    },
    "network": {"bridge": "pool.bridge:bridge", "set": "commands.settings:set_network"},
    "host": {
        "adopt": "commands.adoption:adopt",
        "balance": "commands.balance:balance",
        "revoke": "pool.membership:revoke",
        "remove": "pool.removal:remove",
    },
    "pool": {
        "show": "commands.status:show_pool",
        "init": "pool.membership:init",
        "token": "pool.membership:token",
        "join": "pool.membership:join",
        "find": "pool.membership:find",
        "rejoin": "pool.membership:rejoin",
        "run": "pool.membership:run",
        "storage": "pool.storage:storage",
        "update": "pool.update:update",
        "patch": "pool.patch:patch",
        "backup": "pool.backup:backup",
        "recovery-key": "pool.recovery_key:recovery_key",
        "restore": "pool.backup:restore",
        "recover": "pool.recovery:recover",
        "restore-report": "pool.restore_report:restore_report",
        "proxy": "pool.proxy:proxy",
        "confirm-time": "pool.clock:confirm_time",
        "set": "commands.settings:set_pool",
    },
}
COMMANDS: Final = {
    "status": "commands.status:status",
    "seed-demo": "commands.demo:seed_demo",
    "completion": "root:completion",
    "inventory": "commands.inventory:inventory",
    "top": "commands.top:top",
    "events": "log.events:events",
    "audit": "log.events:audit",
    "why": "log.why:why",
    "up": "up.command:up",
    "doctor": "commands.doctor:doctor",
    "validate": "commands.validate:validate",
    "support-bundle": "log.support_bundle:support_bundle",
    "sim": "sim.command:sim",
}


def main(arguments: list[str] | None = None) -> None:
    """Run the command in `arguments`, or in sys.argv if that is None, and exit.

    Commands in xe syntax are translated first, and `--at` is accepted after the command. An error
    is printed and sets the exit code. With VMPOOL_DEBUG, an internal error is re-raised instead.
    `--version` without a command prints the version and returns.
    """
    words = sys.argv[1:] if arguments is None else arguments
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # Print "?" for unencodable characters.
    is_xe = is_called_xe(sys.argv[0])
    if not is_xe and command_index(words) is None and "--version" in words:
        print(f"vmpool {installed_version()}")  # Skip the slow imports.
        return
    is_json = not is_xe and _wants_json(words)
    results = Results()
    try:
        with collect_results() if is_json else nullcontext(results) as results:
            code = _run(move_at_option_first(translate_xe_arguments([XE] * is_xe + words)))
    except KeyboardInterrupt:  # Before the command started, or with no cleanup to do.
        sys.exit(EXIT_INTERRUPTED)
    except Exception as raised:  # noqa: BLE001 - print no traceback
        error = _as_client_error(raised)
        print_error(text := error_text(error))
        if is_json:
            _print_json(error_document(error, text, results), is_compact=True)
        # XenServer's xe has a single exit code for all failures.
        has_own_exit_code = isinstance(error, Interrupted) or not is_xe
        sys.exit(exit_code_of(error) if has_own_exit_code else EXIT_REFUSED)
    if results.is_array or len(results) > 1:
        _print_json([*results], is_compact=False)
    elif results:
        _print_json(results[0], is_compact=False)
    sys.exit(code)


def _wants_json(words: list[str]) -> bool:
    """Return whether the arguments are a native command with --json, and do not ask for help."""
    options, index = set(_before_separator(words)), command_index(words)
    is_native = index is None or not _is_xe_syntax(words[index])
    return is_native and "--json" in options and not options & {"--help", "-h"}


def _print_json(value: Any, *, is_compact: bool) -> None:
    from vmpool.client.output.render import as_json

    try:
        print(as_json(value, is_compact=is_compact), flush=True)
    except OSError as error:
        if not isinstance(error, BrokenPipeError):  # The reader, such as `head`, has finished.
            print_error(f"cannot write to standard output: {error.strerror}")
        # Otherwise Python would flush the stream again at exit, and print a traceback.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(EXIT_REFUSED)


def _as_client_error(error: Exception) -> ClientError:
    """Return the error to report for an exception. With VMPOOL_DEBUG, re-raise an unexpected one."""
    if isinstance(error, ClientError):
        return error
    if isinstance(error, PermissionError):
        return OperationError(
            f"{error.filename or 'a file'}: permission denied. On a pool's machine, use sudo"
        )
    if os.environ.get(DEBUG_VARIABLE):
        raise error
    import traceback

    # The exception's arguments may contain data that was read from a file, such as a password.
    place = traceback.extract_tb(error.__traceback__)[-1]
    return OperationError(
        f"internal error in vmpool, please report it: {type(error).__name__} at {place.filename}:"
        f"{place.lineno} (set {DEBUG_VARIABLE}=1 to print a traceback)"
    )


def _run(words: list[str]) -> int:
    """Import and run the command in the arguments `words`, and return its exit code.

    During shell completion, the command is taken from the line that is being completed instead.
    Python's garbage collector is disabled during the import, for a faster start.

    Raises:
        ClientError: The command has failed, or the command line is invalid.
    """
    # Imported objects are never garbage. Scanning them, now and at exit, would take a sixth of a
    # command's run time.
    gc.disable()
    try:
        import typer

        app = app_for(*completion_words()) if COMPLETION_VARIABLE in os.environ else app_for(words)
    finally:
        gc.freeze()
        gc.enable()
    try:
        code = app(words, prog_name="vmpool", standalone_mode=False) or 0
    except typer.Abort:
        raise OperationError("aborted") from None
    except (NotFound, UsageError) as error:
        error.args = (f"{error}{_advice_on_misreading(words)}",)
        raise
    except Exception as error:
        # The class of these errors is click's or a private one, depending on typer's version.
        if not hasattr(error, "format_message"):
            raise
        if not error.format_message():  # A group without a command has printed its help.
            return EXIT_USAGE
        raise UsageError(_explain_usage(error, words)) from None
    return int(code)


def _explain_usage(error: Any, words: list[str]) -> str:
    from vmpool.cli.suggestions import explain_usage_error

    return explain_usage_error(_all_commands(), _command_words(words), error)


def _advice_on_misreading(words: list[str]) -> str:
    """Return a suggestion if a command has failed because its argument was meant as a verb.

    An example is `vm snapshot list web`, which looks for a VM named "list". Otherwise, return "".
    """
    from vmpool.cli import suggestions

    typed = _command_words(words)
    if typed[:1] == [XE]:
        if is_called_xe(sys.argv[0]) or not suggestions.is_unknown_xe_verb(typed[1:]):
            return ""
        return suggestions.advice_on(_all_commands(), typed[1:], heading="In vmpool's own syntax:")
    arguments = typed[2 if typed and typed[0] in GROUPS else 1 :][:2]
    is_suspect = any(map(suggestions.is_command_word, takewhile(lambda x: x[:1] != "-", arguments)))
    return suggestions.advice_on(_all_commands(), typed) if is_suspect else ""


def _all_commands() -> Any:
    """Return the root group with every command, which takes about a second to import."""
    import typer

    return typer.main.get_command(app_for([]))


def _command_words(words: list[str]) -> list[str]:
    index = command_index(words)
    return [] if index is None else words[index:]


def error_text(error: ClientError) -> str:
    """Return the one-line message for an error, with advice if it is a XenAPI error."""
    if isinstance(error, ApiError):
        from vmpool.client.output.advice import explain

        return explain(error)
    if isinstance(error, OperationError):  # Other errors quote the command line.
        from shared.xenapi.wording import readable

        return readable(str(error))
    return str(error)


def print_error(text: str) -> None:
    """Print an error message to standard error, with the prefix "vmpool: "."""
    from rich.text import Text

    from vmpool.client.output.render import Terminal

    line = Text.assemble(("vmpool: ", "bold red"), text)
    Terminal().err.print(line, soft_wrap=True)


def is_called_xe(program: str) -> bool:
    """Return whether the program was invoked under the name `xe`, through a link."""
    return Path(program).name == XE


def translate_xe_arguments(words: list[str]) -> list[str]:
    """Return the arguments with a command in xe syntax routed to the hidden `xe` command.

    Any hyphenated command name, except the `NATIVE_HYPHENATED_COMMANDS`, counts as xe syntax. For
    example, `vm-start uuid=…` becomes `xe vm-start uuid=…`. After an explicit `xe`, xe's connection
    options are converted to global options.
    """
    index = command_index(words)
    if index is not None and words[index] == XE:
        from vmpool.cli.xe.options import move_options_first

        return [
            *words[:index],
            *move_options_first(words[index + 1 :], global_options=OPTIONS_WITH_VALUE),
        ]
    if index is None or not _is_xe_syntax(words[index]):
        return words
    return [*words[:index], XE, *words[index:]]


def _is_xe_syntax(command: str) -> bool:
    return command == XE or ("-" in command and command not in NATIVE_HYPHENATED_COMMANDS)


def _before_separator(words: list[str]) -> list[str]:
    return words[: words.index("--")] if "--" in words else words


def move_at_option_first(words: list[str]) -> list[str]:
    """Return the arguments with `--at TIME` moved to the front, among the global options.

    Users often append the option to a command that they have just run. Only the first occurrence is
    moved, and arguments after `--` are not searched.

    Raises:
        UsageError: The option has no value.
    """
    before_separator = _before_separator(words)
    index = next(
        (
            position
            for position, word in enumerate(before_separator)
            if word.partition("=")[0] == AT_OPTION
        ),
        None,
    )
    if index is None:
        return words
    end = index + (1 if "=" in words[index] else 2)
    if end > len(before_separator):
        raise UsageError(f"{AT_OPTION} requires a time, for example 2h")
    return [*words[index:end], *words[:index], *words[end:]]


def command_index(words: list[str]) -> int | None:
    """Return the index of the command name after the global options, or None if there is none."""
    index = 0
    while index < len(words):
        word = words[index]
        if not word.startswith("-"):
            return index
        index += 2 if word in OPTIONS_WITH_VALUE else 1
    return None


def completion_words() -> tuple[list[str], str]:
    """Return the complete words before the cursor and the partial word, for shell completion."""
    if "COMP_CWORD" in os.environ:  # bash
        words, cursor = os.environ.get("COMP_WORDS", "").split(), int(os.environ["COMP_CWORD"])
    else:
        line = os.environ.get("_TYPER_COMPLETE_ARGS", "")
        words = line.split()
        cursor = len(words) if line.endswith(" ") else len(words) - 1
    return words[1:cursor], "".join(words[cursor : cursor + 1])


def app_for(words: list[str], prefix: str = "") -> typer.Typer:
    """Return the typer application with only the command that the arguments name.

    If they name no known command, it has all commands that start with `prefix`, for help,
    suggestions and completion. The hidden `xe` command is always included.
    """
    from vmpool.cli import root

    index = command_index(words)
    name, command = [*([] if index is None else words[index:]), "", ""][:2]
    app = _with_commands(root.app, [XE])
    for each in _select_names([*COMMANDS, *GROUPS, XE], name, prefix):
        section = root.help_section(each)
        if each in COMMANDS:
            app.command(each, rich_help_panel=section)(_load(COMMANDS[each]))
        elif each in GROUPS:
            group = _load_group(each, command, prefix)
            app.add_typer(group, name=each, rich_help_panel=section)
    return _unwrap_help(app)


def _load_group(name: str, command: str, prefix: str) -> typer.Typer:
    """Load a command group with only `command`, or else all subcommands with the prefix."""
    full_group, subcommands = _load(GROUPS[name]), SUBCOMMANDS.get(name, {})
    selected = _select_names(
        [*map(_name_of, full_group.registered_commands), *subcommands], command, prefix
    )
    group = _with_commands(full_group, selected)
    for each in subcommands:
        if each in selected:
            group.command(each)(_load(subcommands[each]))
    return _unwrap_help(group)


def _unwrap_help(app: typer.Typer) -> typer.Typer:
    """Join the lines of each paragraph in the help of an application's commands, and return it.

    Typer keeps the line breaks of a docstring, which look ragged on a narrower terminal. The
    commands of nested applications are not changed.
    """
    for command in app.registered_commands:
        paragraphs = (command.callback.__doc__ or "").split("\n\n")
        command.help = "\n\n".join(" ".join(each.split()) for each in paragraphs)
    return app


def _select_names(names: list[str], typed: str, prefix: str) -> list[str]:
    """Return `typed` alone if it is one of the names, and otherwise all with the prefix.

    `typed` is the word on the command line, and `prefix` the partial word of a shell completion.
    """
    return [typed] if typed in names else [name for name in names if name.startswith(prefix)]


def _with_commands(app: typer.Typer, names: list[str]) -> typer.Typer:
    """Return a copy of an application with only the named commands.

    This saves the milliseconds that typer takes to inspect the parameters of every command.
    """
    reduced = copy(app)
    reduced.registered_commands = [x for x in app.registered_commands if _name_of(x) in names]
    reduced.registered_groups = [*app.registered_groups]
    return reduced


def _name_of(command: typer.models.CommandInfo) -> str:
    assert command.callback is not None
    return command.name or command.callback.__name__.replace("_", "-")


def _load(location: str) -> Any:
    """Import and return the object at "module:attribute", relative to vmpool.cli."""
    module, _, name = location.partition(":")
    return getattr(import_module(f"vmpool.cli.{module}"), name)


if __name__ == "__main__":
    main()
