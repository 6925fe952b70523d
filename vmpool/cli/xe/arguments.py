"""Parses the arguments of an xe command: key=value, map:key=value and a few flags."""

from dataclasses import dataclass, field, replace
from typing import Final

from vmpool.cli.xe.values import fold
from vmpool.client.errors import UsageError

FLAGS: Final = (
    "minimal",
    "force",
    "json",
    "live",
    "paused",
    "multiple",
    "online",
    "progress",
    "yes",
)
# --progress has no effect, because progress is always shown on a terminal.
IGNORED: Final = ("progress",)


@dataclass(frozen=True, slots=True)
class Arguments:
    """The parsed arguments of an xe command.

    Attributes:
        values: The key=value arguments, by folded key (see `fold`).
        members: The map:key=value arguments, by the folded name of the map.
        typed: All key=value pairs, in their original spelling and order.
    """

    values: dict[str, str] = field(default_factory=dict)
    members: dict[str, dict[str, str]] = field(default_factory=dict)
    is_minimal: bool = False
    is_json: bool = False
    is_multiple: bool = False
    is_yes: bool = False
    typed: tuple[tuple[str, str], ...] = ()

    def as_typed(self, *excluded: str) -> list[tuple[str, str]]:
        """Return the pairs in their original spelling, except those with a key in `excluded`.

        Map keys such as auto_poweron must not be folded.
        """
        return [(key, value) for key, value in self.typed if fold(key) not in excluded]

    def without(self, *keys: str) -> Arguments:
        """Return a copy without these keys in `values`."""
        remaining = {key: value for key, value in self.values.items() if key not in keys}
        return replace(self, values=remaining)

    def renamed(self, names: dict[str, str]) -> Arguments:
        """Return a copy with the keys of `values` and `members` renamed by `names` (old to new)."""
        values = {names.get(key, key): value for key, value in self.values.items()}
        members = {names.get(key, key): value for key, value in self.members.items()}
        return replace(self, values=values, members=members)

    def with_defaults(self, values: dict[str, str]) -> Arguments:
        """Return a copy that uses `values` for the keys that were not given."""
        return replace(self, values={**values, **self.values})

    def with_members(self, key: str, members: dict[str, str]) -> Arguments:
        """Return a copy in which the map `key` has exactly these entries."""
        return replace(self, members={**self.members, key: members})

    def is_set(self, key: str) -> bool:
        """Return whether a flag is set, for example as --force or force=true.

        The values "true", "yes", "1" and "" count as set, in any letter case.
        """
        return self.values.get(key, "false").lower() in {"true", "yes", "1", ""}

    def require(self, key: str) -> str:
        """Return the value of a required argument.

        Raises:
            UsageError: The argument is missing.
        """
        if key not in self.values:
            raise UsageError(f"{key}=… is missing")
        return self.values[key]


def parse_arguments(words: list[str]) -> Arguments:
    """Parse arguments of the forms key=value, map:key=value and --flag.

    The flags minimal, json, multiple and yes become attributes, and progress is dropped. Other
    flags are stored in `values` as "true". If a key is repeated, its last value applies.

    Raises:
        UsageError: An argument has another form, or is an unknown flag.
    """
    values: dict[str, str] = {}
    members: dict[str, dict[str, str]] = {}
    typed = []
    for word in words:
        key, has_value, value = word.removeprefix("--").partition("=")
        name, has_member, member = key.partition(":")
        if not has_value:
            if not word.startswith("--") or fold(key) not in FLAGS:
                flags = ", ".join(f"--{flag}" for flag in FLAGS)
                raise UsageError(f"invalid argument {word}: expected key=value or one of {flags}")
            values[fold(key)] = "true"
            continue
        typed.append((key, value))
        if has_member:
            members.setdefault(fold(name), {})[member] = value
        else:
            values[fold(name)] = value
    return Arguments(
        members=members,
        is_minimal=values.pop("minimal", "") == "true",
        is_json=values.pop("json", "") == "true",
        is_multiple=values.pop("multiple", "") == "true",
        is_yes=values.pop("yes", "") == "true",
        typed=tuple(typed),
        values=values,
    ).without(*IGNORED)
