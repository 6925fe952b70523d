"""The network backend for ifupdown: stanzas in /etc/network/interfaces and its included files."""

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from msgspec import Struct

from host_agent.core.networks.change import Change, Command, Connection, Interface
from host_agent.core.networks.iproute import ADD, DELETE, SET
from host_agent.core.networks.iproute import connection_change as ip_connection_change
from host_agent.core.networks.references import Line, deletion_commands, split_lines
from host_agent.core.networks.stanzas import UP_HOOKS, Stanza, boot_names, move_to_bridge
from shared.limits.names import InterfaceName

MAIN_FILE: Final = Path("/etc/network/interfaces")
INCLUDE_DIRECTORY: Final = Path("/etc/network/interfaces.d")
TRIAL_FILE: Final = Path("/run/network/vmpool-interfaces")
# Has only the interface's own stanzas. With the others, ifdown would also delete its VLANs.
PREVIOUS_FILE: Final = Path("/run/network/vmpool-interfaces-previous")
CLOUD_INIT_FILE: Final = Path("/etc/cloud/cloud.cfg.d/99-vmpool-network.cfg")
_CLOUD_INIT_WARNING: Final = (
    "cloud-init no longer configures the network, because it would remove the bridge: see "
    f"{CLOUD_INIT_FILE}"
)


class Configuration(Struct, frozen=True, kw_only=True):
    """The configuration of ifupdown, and the state of the interface that gets a bridge.

    Attributes:
        started: the interfaces and aliases that are up.
        leases: dhclient's lease files for the interface, which contain its DHCP identity.
        dhcp_metric: the metric of the interface's IPv4 default route.
    """

    stanzas: Sequence[Stanza]
    started: Sequence[str] = ()
    leases: dict[Path, str] = {}
    dhcp_metric: int = 0


def bridge_change(interface: Interface, bridge: InterfaceName, current: Configuration) -> Change:
    """Return the change that puts an interface into a new bridge and moves its addresses there.

    The new stanzas are tried from TRIAL_FILE with `ifdown` and `ifup`, and replace the old ones
    only on commit.

    Raises:
        NetworkChangeError: A line cannot be converted.
    """
    name, stanzas = interface.name, current.stanzas
    converted = move_to_bridge(stanzas, interface, bridge=bridge, dhcp_metric=current.dhcp_metric)
    wanted = (name, *current.started, *boot_names(stanzas))
    old = [stanza for stanza in stanzas if stanza.configures(name) and stanza.name in wanted]
    new = [stanza for stanza in converted if stanza.configures(bridge) or stanza.name == name]
    old_names = list(dict.fromkeys((name, *(stanza.name for stanza in old))))
    new_names = [bridge + each.removeprefix(name) for each in old_names]
    # The scripts of the packages ifenslave and vlan would delete the device.
    scripts = ("--no-scripts",) if any(stanza.is_virtual_link for stanza in old) else ()
    forced, trial = ("--force", "--ignore-errors", *scripts), f"--interfaces={TRIAL_FILE}"
    kept = _changed_files(stanzas, converted)
    return Change(
        trial={TRIAL_FILE: _text(_lines(new)), PREVIOUS_FILE: _text(_lines(old))},
        kept=kept,
        edited={
            file.with_name(file.name.replace(f".{name}.", f".{bridge}.")): text.replace(
                f'"{name}"', f'"{bridge}"'
            )
            for file, text in current.leases.items()
        },
        begin=(
            ("ifdown", *forced, f"--interfaces={PREVIOUS_FILE}", *reversed(old_names)),
            _cleanup_command(old),
            ("ifup", *forced, trial, name),
            # With --force, ifup would not stop at a failed hook, as it does at boot.
            ("ifup", trial, *new_names),
        ),
        stop=(("ifdown", *forced, trial, *reversed(new_names)),),
        undo=((*DELETE, bridge), (*SET, name, "down"), ("ifup", *forced, *old_names)),
        warning=_CLOUD_INIT_WARNING if CLOUD_INIT_FILE in kept else "",
    )


def connection_change(connection: Connection, interfaces: str) -> Change:
    """Return the change that creates a bridge with a VLAN or a bond as its uplink.

    The bridge gets its own file in interfaces.d. Its stanza runs the commands of the plain `ip`
    backend, and disables router advertisements on the bridge. `interfaces` is the content of
    /etc/network/interfaces, which the change edits to include that file if necessary.
    """
    bridge, ip_change = connection.bridge, ip_connection_change(connection)
    # Creating a link that already exists is not an error.
    lines = [
        f"    pre-up {' '.join(command)}{' || true' if command[: len(ADD)] == ADD else ''}"
        for command in ip_change.begin
    ]
    # After a boot, the bridge exists before the agent can isolate it from its guests.
    lines.append(f"    up echo 0 > /proc/sys/net/ipv6/conf/{bridge}/accept_ra || true")
    lines += [f"    post-down {' '.join(command)} || true" for command in ip_change.undo]
    text = "\n".join((f"auto {bridge}", f"iface {bridge} inet manual", *lines, ""))
    return Change(
        kept={INCLUDE_DIRECTORY / f"vmpool-{bridge}": text},
        edited={MAIN_FILE: with_source_line(interfaces)},
        begin=(("ifup", "--force", bridge),),
        undo=(*ip_change.undo, ("ifdown", "--force", bridge)),
    )


def with_source_line(text: str) -> str:
    """Return the content of /etc/network/interfaces, with vmpool's files in interfaces.d included.

    Other files there stay excluded, because they could change the addresses at the next boot.
    """
    own_files = f"{INCLUDE_DIRECTORY}/vmpool-*"
    is_included = any(
        fnmatchcase(own_files, pattern)
        for line in split_lines(MAIN_FILE, text)
        for pattern in source_patterns(line, MAIN_FILE.parent)
    )
    return text if is_included else f"{text}\nsource {own_files}\n"


def source_patterns(line: Line, directory: Path) -> list[str]:
    """Return shell patterns for the files that a line of a file in `directory` includes."""
    if line.keyword not in {"source", "source-dir", "source-directory"}:
        return []
    files = "" if line.keyword == "source" else "*"
    return [str(directory / word.strip("\"'") / files) for word in line.words[1:]]


def _changed_files(before: Sequence[Stanza], after: Sequence[Stanza]) -> dict[Path, str]:
    """Return the files to write for the new stanzas, and refuse those that a boot discards."""
    changed, old_lines, new_lines = {}, _lines(before), _lines(after)
    for file in dict.fromkeys(line.file for line in old_lines):
        old, new = ([x for x in lines if x.file == file] for lines in (old_lines, new_lines))
        if old == new:
            continue
        if file.is_relative_to("/run"):
            line = next((line for line in old if line not in new), old[0])
            raise line.refusal(f"is generated at each boot. Configure the interface in {MAIN_FILE}")
        if "cloud-init" in file.name or "/etc/cloud/cloud.cfg.d/" in _text(old):
            changed[CLOUD_INIT_FILE] = "network: {config: disabled}\n"
        changed[file] = _text(new)
    return changed


def _cleanup_command(stanzas: Iterable[Stanza]) -> Command:
    """Return a command that deletes the entries that hooks have added and ifdown has left.

    Routing rules are an example. The bridge's hooks would fail to add them a second time.
    """
    deletions = [
        command
        for stanza in stanzas
        for script in stanza.scripts(UP_HOOKS)
        for command in deletion_commands(script, stanza.name)
    ]
    return ("sh", "-c", "; ".join((*deletions, "true")))


def _lines(stanzas: Iterable[Stanza]) -> list[Line]:
    return [line for stanza in stanzas for line in (stanza.header, *stanza.body)]


def _text(lines: Iterable[Line]) -> str:
    return "".join(f"{line.text}\n" for line in lines)
