"""Reads the configuration of ifupdown, and other files that can refer to an interface."""

import glob
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from host_agent.core.networks import ifupdown
from host_agent.core.networks.references import Line, split_lines
from host_agent.core.networks.stanzas import Stanza, parse_stanzas

FILE_BYTES_MAX: Final = 1 << 20
_IFUPDOWN_STATE: Final = Path("/run/network/ifstate")
# The names of the files that `source-directory` and run-parts use.
_PART_NAME: Final = re.compile(r"[\w-]+")


def read_text(file: Path) -> str:
    """Return a file's content. Bytes that are not UTF-8 are preserved as surrogates."""
    return file.read_text("utf-8", "surrogateescape")


def read_files(patterns: Iterable[str]) -> dict[Path, str]:
    """Return the text files of at most FILE_BYTES_MAX that match these shell patterns."""
    texts = {
        file: read_text(file)
        for pattern in patterns
        for file in _expand(pattern)
        if file.is_file() and file.stat().st_size <= FILE_BYTES_MAX
    }
    return {file: text for file, text in texts.items() if "\0" not in text}


def read_stanzas() -> list[Stanza]:
    """Return the stanzas of all of ifupdown's files in order, or [] if it is not installed."""
    return parse_stanzas(_read_lines(ifupdown.MAIN_FILE, set())) if shutil.which("ifup") else []


def read_started_names() -> list[str]:
    """Return the interfaces and aliases that ifupdown has started."""
    state = read_text(_IFUPDOWN_STATE) if _IFUPDOWN_STATE.exists() else ""
    return [line.partition("=")[0] for line in state.splitlines()]


def read_hook_files(stanzas: Iterable[Stanza]) -> dict[Path, str]:
    """Return ifupdown's hook scripts, and the scripts and other files that these stanzas use."""
    parts = read_files(["/etc/network/if-*.d/*"])
    paths = [
        path
        for stanza in stanzas
        for script in stanza.scripts()
        # The target of a redirection is written, not read.
        for word in re.findall(r"[\w./-]+", re.sub(r">\s*\S+", "", script))
        if (path := shutil.which(word, path="/usr/local/sbin:/usr/local/bin") or word)[0] == "/"
        if not path.startswith(("/proc/", "/sys/", "/dev/"))
    ]
    active = {file: text for file, text in parts.items() if _PART_NAME.fullmatch(file.name)}
    return active | read_files(paths)


def _read_lines(file: Path, seen: set[Path]) -> Iterator[Line]:
    """Yield the lines of a file and of the files that it includes. Each file is read once."""
    if not file.is_file() or file.resolve() in seen:
        return
    seen.add(file.resolve())
    for line in split_lines(file.resolve(), read_text(file)):
        yield line
        for pattern in ifupdown.source_patterns(line, file.parent):
            for included in _expand(pattern):
                if line.keyword == "source" or _PART_NAME.fullmatch(included.name):
                    yield from _read_lines(included, seen)


def _expand(pattern: str) -> list[Path]:
    # Unlike Path.glob, this skips hidden files, as a shell does.
    return [Path(each) for each in sorted(glob.glob(pattern))]
