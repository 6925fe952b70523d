"""Defines when an entry of the audit log matches a search text.

Each word of the search must begin a word of the entry, or a part of one: `web` and `2` both find
`web-2`. Case and surrounding punctuation do not matter.
"""

import re
import string
from collections.abc import Iterable, Mapping
from typing import Final

WORD_CHARACTERS_MAX: Final = 40
_PART: Final = re.compile(r"[^\W_]+")
_FIELDS: Final = ("message", "actor_name", "vm_name")


def words_of(text: str) -> list[str]:
    """Return the distinct words of a text, as a search compares them."""
    words = (x.strip(string.punctuation)[:WORD_CHARACTERS_MAX] for x in text.casefold().split())
    return [*dict.fromkeys(filter(None, words))]


def searchable_words(entry: Mapping[str, str]) -> set[str]:
    """Return the words, and their parts, of the text that users see of an entry."""
    user = (
        entry["initiator"].removeprefix("user:") if entry["initiator"].startswith("user:") else ""
    )
    words = words_of(" ".join((user, *(entry[field] for field in _FIELDS))))
    return {*words, *(part for word in words if not word.isalnum() for part in _PART.findall(word))}


def matches(entry: Mapping[str, str], wanted: Iterable[str]) -> bool:
    """Return whether the entry has all of these results of `words_of`."""
    words = searchable_words(entry)
    return all(any(word.startswith(each) for word in words) for each in wanted)
