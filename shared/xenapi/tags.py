"""Selection of VMs by tag. Tags form a tree, in which `prod/web` is nested in `prod`.

Backup schedules and filters select a tag with its nested tags. Scopes and failovers select only the
tag itself. The web UI has the same rule in `model/tags.ts`.

See docs/design/backups.md#schedules.
"""

from collections.abc import Iterable
from functools import lru_cache


def matches_tags(tags: Iterable[str], selected: Iterable[str]) -> bool:
    """Return whether one of a VM's `tags` is one of the `selected` tags, or is nested in one."""
    prefixes = _prefixes(tuple(selected))
    return any(_path(tag).startswith(prefixes) for tag in tags)


def omitted_tags(tags: Iterable[str], selected: Iterable[str]) -> list[str]:
    """Return the nested tags of a VM that an exact match with the `selected` tags leaves out.

    The result is empty if the VM also has one of the `selected` tags itself.
    """
    own, wanted = tuple(tags), tuple(selected)
    return [x for x in own if matches_tags([x], wanted)] if {*own}.isdisjoint(wanted) else []


def tag_levels(tag: str) -> list[str]:
    """Return the levels of a tag, outermost first, without empty ones."""
    return [*filter(None, tag.strip().split("/"))]


@lru_cache(maxsize=256)
def _prefixes(selected: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(_path(tag) for tag in selected if tag)


def _path(tag: str) -> str:
    """Return a tag with a final slash, and without empty levels and surrounding spaces."""
    return "/".join(tag_levels(tag)) + "/"
