"""Shell completion of the names of a pool's objects.

A parameter's metavar, such as SR or [VM]..., selects the kind of object, so a new command needs no
code for completion. Completion never prompts, prints no errors, and gives up after TIMEOUT_S.

Any user who can name an object chooses text that reaches an administrator's shell. Names with
characters that a shell might evaluate are therefore not offered.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from threading import Thread
from types import SimpleNamespace
from typing import Any, Final

from vmpool.client.lookup import find
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.settings import GlobalOptions, resolve_target
from vmpool.client.tables import read_tables

# For the whole lookup, including name resolution and the login at each master.
TIMEOUT_S: Final = 2.0
SAFE_NAME: Final = re.compile(r"\w[\w .,:+=@/()-]{0,200}")

# Lists names, given a client and the parameters that are already on the command line.
Source = Callable[[PoolClient, Mapping[str, Any]], Iterable[str]]


def _values(class_name: str, field: str = "name_label", **required: bool) -> Source:
    """Return a source that lists one field of the objects whose flags are as `required`."""

    def read(client: PoolClient, _given: Mapping[str, Any]) -> Iterable[str]:
        records = read_tables(client, {class_name: [field, *required]})[class_name].values()
        return [x[field] for x in records if all(x[key] is required[key] for key in required)]

    return read


def _tags(client: PoolClient, _given: Mapping[str, Any]) -> Iterable[str]:
    return [
        tag for vm in read_tables(client, {"VM": ["tags"]})["VM"].values() for tag in vm["tags"]
    ]


def _isos(client: PoolClient, given: Mapping[str, Any]) -> Iterable[str]:
    return [name for name in SOURCES["VDI"](client, given) if name.lower().endswith(".iso")]


def _images(client: PoolClient, _given: Mapping[str, Any]) -> Iterable[str]:
    return [image["name"] for image in client.call("VM.get_images")]


def _disks(client: PoolClient, given: Mapping[str, Any], *, kind: str) -> Iterable[str]:
    """Yield the device numbers and the names of the disks or CDs of the VM on the command line."""
    for ref in client.call("VM.get_VBDs", find(client, "VM", given["vm"])):
        vbd = client.call("VBD.get_record", ref)
        if vbd["type"] == kind and vbd["VDI"] != NULL:
            yield from (vbd["userdevice"], client.call("VDI.get_name_label", vbd["VDI"]))


def _nics(client: PoolClient, given: Mapping[str, Any]) -> Iterable[str]:
    """Yield the device numbers and the networks of the NICs of the VM on the command line."""
    for ref in client.call("VM.get_VIFs", find(client, "VM", given["vm"])):
        vif = client.call("VIF.get_record", ref)
        yield from (vif["device"], client.call("network.get_name_label", vif["network"]))


def _subjects(client: PoolClient, _given: Mapping[str, Any], *, is_token: bool) -> Iterable[str]:
    records = client.call("subject.get_all_records").values()
    return [x["subject_identifier"] for x in records if x["is_token"] is is_token]


def _consumers(client: PoolClient, _given: Mapping[str, Any]) -> Iterable[str]:
    records = client.call("subject.get_all_records").values()
    return [x["subject_identifier"] for x in records if x["is_consumer"]]


def _pool_field(client: PoolClient, field: str) -> Any:
    return client.call(f"pool.get_{field}", *client.call("pool.get_all"))


def _union(*metavars: str) -> Source:
    return lambda client, given: [x for each in metavars for x in SOURCES[each](client, given)]


# By metavar. A key that starts with the name of a command group takes precedence in that group.
SOURCES: Final[dict[str, Source]] = {
    "VM": _values("VM", is_a_snapshot=False, is_control_domain=False),
    "SNAPSHOT": _values("VM", is_a_snapshot=True),
    "HOST": _values("host"),
    "SR": _values("SR"),
    "VDI": _values("VDI", is_a_snapshot=False),
    "IMAGE": _values("VDI", "uuid"),
    "NETWORK": _values("network"),
    "GROUP": _values("VM_group"),
    "SECURITY_GROUP": _values("security_group"),
    "PCI_GROUP": _values("PCI_group"),
    "SCHEDULE": _values("VMSS"),
    "TASK": _values("task", "uuid"),
    "ALERT": _values("message", "uuid"),
    "TAG": _tags,
    "ISO": _isos,
    "DISK": partial(_disks, kind="Disk"),
    "CD": partial(_disks, kind="CD"),
    "NIC": _nics,
    "USER": partial(_subjects, is_token=False),
    "CONSUMER": _consumers,
    "MASTER": lambda client, _: client.call("pool.get_masters"),
    "SITE": lambda client, _: _pool_field(client, "other_config").get("site-accounts", "").split(),
    "HOST|VM": _union("HOST", "VM"),
    "VM|SNAPSHOT": _union("VM", "SNAPSHOT"),
    "OBJECT": _union("HOST", "SR", "NETWORK", "VM", "VDI"),
    "image IMAGE": _images,
    "vm IMAGE": _images,
    "pci ADDRESS": _values("PCI", "pci_id"),
    "token TOKEN": partial(_subjects, is_token=True),
    "backup SCHEDULE": lambda client, _: _pool_field(client, "backup_schedules"),
    "backup STORE": _values("SR", shared=True),
    # A VM that has backups may no longer exist.
    "backup VM": lambda client, given: [
        *SOURCES["VM"](client, given),
        *_values("VM_backup")(client, given),
    ],
}
# The metavars of comma-separated lists, with the metavar of their items.
LISTS: Final = {"HOSTS": "HOST", "VMS": "VM"}


def add_completions(command: Any, group: str = "") -> None:
    """Make the parameters of a click command and of its subcommands complete the pool's objects."""
    for parameter in command.params:
        if source := source_of(parameter, group):
            parameter.shell_complete = partial(_complete, source, parameter.metavar in LISTS)
    for name, subcommand in getattr(command, "commands", {}).items():
        add_completions(subcommand, group or name)


def source_of(parameter: Any, group: str) -> Source | None:
    """Return the source for a parameter of a command in `group`; None if it names no object."""
    if parameter.type.name not in {"str", "text"}:
        return None
    metavar = (parameter.metavar or "").strip("[].")
    metavar = LISTS.get(metavar, metavar)
    return SOURCES.get(f"{group} {metavar}") or SOURCES.get(metavar)


def _complete(source: Source, is_list: bool, context: Any, incomplete: str) -> list[Any]:
    """Return click's completion items for the names that start with `incomplete`."""
    head = incomplete[: incomplete.rfind(",") + 1] if is_list else ""
    words = {head + name for name in _fetch_names(source, context) if SAFE_NAME.fullmatch(name)}
    # The class of these items is click's or a private one, depending on typer's version.
    return [
        SimpleNamespace(value=_escape(word), type="plain", help=None)
        for word in sorted(words)
        if word.startswith(incomplete)
    ]


def _fetch_names(source: Source, context: Any) -> list[str]:
    """Return the names from a source, or [] after any error and after TIMEOUT_S."""
    given, names = context.find_root().params, list[str]()
    texts: dict[str, Any] = {
        key: given.get(key) or "" for key in ("server", "user", "password_file", "data", "ca_file")
    }
    options = GlobalOptions(**texts, is_insecure=bool(given.get("insecure")))

    def fetch() -> None:
        # A traceback would garble the line that the user is typing.
        with suppress(Exception), open_client(resolve_target(options, may_prompt=False)) as client:
            names.extend([*source(client, context.params)])

    thread = Thread(target=fetch, daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    return [*names]


def _escape(word: str) -> str:
    """Escape a word for bash, which inserts completions verbatim. zsh and fish do this themselves."""
    if "COMP_CWORD" not in os.environ:
        return word
    typed = os.environ.get("COMP_WORDS", "").rpartition("\n")[2]
    return word if typed.startswith(("'", '"')) else re.sub(r"[ ()]", r"\\\g<0>", word)
