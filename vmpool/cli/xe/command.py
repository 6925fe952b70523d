"""Dispatches commands in the syntax of XenServer's xe, such as `vm-start uuid=...`.

A command name (verb) is looked up in this order: in `commands`, among the record commands such as
vm-list and vm-param-set, and among the API methods. For an xe command that vmpool does not
implement, the error names an alternative.
"""

import difflib
from typing import Final

from pool_master.core.schema.datamodel import ApiMethod
from vmpool.cli.xe.arguments import parse_arguments
from vmpool.cli.xe.devices import DEVICE_COMMANDS
from vmpool.cli.xe.event_wait import event_wait
from vmpool.cli.xe.methods import run_method
from vmpool.cli.xe.params import ACTIONS
from vmpool.cli.xe.spellings import ALSO_TEMPLATES, CHOICES, VERBS
from vmpool.cli.xe.unsupported import alternative_to
from vmpool.cli.xe.values import fold
from vmpool.cli.xe.vms import VM_COMMANDS, Command
from vmpool.cli.xe.xe_classes import VM_OR_TEMPLATE, XE_CLASSES, XeClass
from vmpool.client.errors import UsageError
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient

_COMMANDS: Final = {**VM_COMMANDS, **DEVICE_COMMANDS, "event-wait": event_wait}


def commands(verb: str = "") -> dict[str, Command]:
    """Return the verbs that have a handler: all, or those among which a folded `verb` can be."""
    if verb and not {"import", "export"}.intersection(verb.split("-")):
        return _COMMANDS
    from vmpool.cli.xe.transfers import TRANSFER_COMMANDS  # As slow to import as all others.

    return _COMMANDS | TRANSFER_COMMANDS


def run(client: PoolClient, verb: str, words: list[str]) -> None:
    """Parse the arguments `words`, execute the xe command `verb`, and print its output.

    The verb is looked up in `commands`, then among the record commands such as vm-list, and finally
    among the API methods of its class.

    Raises:
        UsageError: The command is unknown, or an argument is invalid.
    """
    arguments = parse_arguments(words)
    terminal = Terminal(is_json=arguments.is_json)
    folded = fold(verb)
    if (command := commands(folded).get(folded)) is not None:
        command(client, terminal, arguments)
        return
    xe_class, action = class_and_action(verb)
    if (handler := ACTIONS.get(action)) is not None:
        handler(client, terminal, xe_class, arguments)
        return
    name = VERBS.get(folded, action)
    if (choose := CHOICES.get(folded)) is not None:
        name, arguments = choose(arguments)
    run_method(client, terminal, xe_class, find_method(xe_class, name, verb), arguments)


def validate_verb(verb: str) -> None:
    """Check that an xe command exists, without contacting the pool.

    Raises:
        UsageError: The command is unknown.
    """
    folded = fold(verb)
    if folded in commands(folded):
        return
    xe_class, action = class_and_action(verb)
    if action not in ACTIONS and folded not in CHOICES:
        find_method(xe_class, VERBS.get(folded, action), verb)


def class_and_action(verb: str) -> tuple[XeClass, str]:
    """Split a verb such as vm-param-set into its class and the remaining, folded action.

    The longest matching class name is used. For the verbs in `ALSO_TEMPLATES`, the class covers
    both VMs and templates.

    Raises:
        UsageError: The verb does not start with a class name.
    """
    folded = fold(verb)
    if folded in ALSO_TEMPLATES:
        return VM_OR_TEMPLATE, folded.removeprefix("vm-")
    for name in sorted(XE_CLASSES, key=len, reverse=True):
        if folded.startswith(f"{name}-"):
            return XE_CLASSES[name], folded.removeprefix(f"{name}-")
    raise UsageError(_unknown_verb_message(verb))


def find_method(xe_class: XeClass, name: str, verb: str) -> ApiMethod:
    """Return the API method of a class whose name matches `name` after folding both.

    `verb` is used only in the error message.

    Raises:
        UsageError: The class has no such method.
    """
    for method in xe_class.model.methods:
        if fold(method.name) == fold(name):
            return method
    raise UsageError(_unknown_verb_message(verb))


def verbs() -> list[str]:
    """Return the sorted names of the xe commands.

    Hidden API methods are omitted, as are most method verbs under a class alias such as "template".
    """
    methods = [
        f"{name}-{fold(method.name)}"
        for name, xe_class in XE_CLASSES.items()
        for method in xe_class.model.methods
        if not method.is_hidden and name == fold(xe_class.model.name)
    ]
    records = [
        f"{name}-{action}"
        for name, xe_class in XE_CLASSES.items()
        if xe_class.model.has_get_all
        for action in ACTIONS
    ]
    return sorted({*methods, *records, *VERBS, *CHOICES, *commands()})


def help_on(words: list[str]) -> list[str]:
    """Return the lines that `xe help WORDS` prints: the verbs that contain all words.

    If the only word is a complete verb that has a description, that is returned instead. For a verb
    in `commands`, it is the handler's docstring, which includes the parameters. For other verbs, it
    is the documentation of the API method.
    """
    found = [name for name in verbs() if all(word in name for word in words)]
    if len(words) != 1 or words[0] not in found:
        return found
    verb = words[0]
    if (command := commands().get(verb)) is not None:
        return [command.__doc__ or verb]
    xe_class, action = class_and_action(verb)
    name = fold(VERBS.get(verb, action))
    from pool_master.core.api.classes import CLASS_BY_NAME

    methods = CLASS_BY_NAME[xe_class.class_name].methods
    docs = [method.doc for method in methods if fold(method.name) == name]
    return [f"{verb}: {docs[0]}"] if docs else found


def _unknown_verb_message(verb: str) -> str:
    if instead := alternative_to(fold(verb)):
        return f"vmpool does not implement {verb}: {instead}"
    near = difflib.get_close_matches(fold(verb), verbs(), n=3)
    hint = (
        f"Did you mean {' or '.join(near)}?"
        if near
        else "Run `vmpool xe help` to list all commands."
    )
    return f"unknown command {verb}. {hint}"
