"""Serves the documentation at /ui/docs/, so that the web UI's links work without the internet.

The wheel contains the Markdown files, their images and the JSON Schema of events. A page is
converted to HTML when it is first requested. Files are looked up by name, so a request's path never
reaches the file system.
"""

import asyncio
import html
import posixpath
import re
import sysconfig
from collections.abc import Container
from itertools import pairwise
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from markdown_it import MarkdownIt
from markdown_it.token import Token

# In a checkout, and where the wheel installs its data files (pyproject.toml).
_DIRECTORIES: Final = (
    Path(__file__).parents[3] / "docs",
    Path(sysconfig.get_path("data"), "share/doc/vmpool/docs"),
)
_INDEX: Final = "README.md"
_CONTENT_TYPES: Final = {
    ".md": "text/html; charset=utf-8",
    ".png": "image/png",
    ".json": "application/json",
}
_PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title} · vmpool</title>
<link rel="stylesheet" href="/ui/docs.css">
<nav><a href="/ui/docs/">Contents</a></nav>
<main>{body}</main>
"""


class Documentation:
    """The files of the documentation. Each is read at most once, and then stays in memory."""

    def __init__(self) -> None:
        self._paths: dict[str, Path] | None = None
        self._contents: dict[str, bytes] = {}
        # Clients need no session, so they must not occupy more than one thread.
        self._lock = asyncio.Lock()

    async def get(self, name: str) -> tuple[bytes, str] | None:
        """Return the content and the content type of a file, or None if there is no such file.

        `name` is the path below the directory docs, or "" for the table of contents.
        """
        name = name or _INDEX
        async with self._lock:
            if self._paths is None:
                self._paths = await asyncio.to_thread(_list_files)
            if name not in self._paths:
                return None
            if name not in self._contents:
                self._contents[name] = await asyncio.to_thread(_read, name, self._paths)
        return self._contents[name], _CONTENT_TYPES[self._paths[name].suffix]


def _list_files() -> dict[str, Path]:
    # In an installation, the first directory could belong to another package named docs.
    root = next((x for x in _DIRECTORIES if (x / "how-to/use-the-web-ui.md").exists()), None)
    if root is None:
        return {}
    paths = (path for path in root.rglob("*") if path.suffix in _CONTENT_TYPES)
    return {path.relative_to(root).as_posix(): path for path in paths}


def _read(name: str, paths: dict[str, Path]) -> bytes:
    if paths[name].suffix != ".md":
        return paths[name].read_bytes()
    markdown = MarkdownIt().enable("table")
    text = paths[name].read_text(encoding="utf-8")
    tokens = markdown.parse(text)
    _add_anchors(tokens)
    _align_cells(tokens)
    _remove_dead_links(tokens, name, paths)
    heading = re.search(r"^# (.*)", text, re.MULTILINE)
    body = markdown.renderer.render(tokens, markdown.options, {})
    return _PAGE.format(title=html.escape(heading[1] if heading else name), body=body).encode()


def _add_anchors(tokens: list[Token]) -> None:
    """Give each heading the same anchor as GitHub, and each entry of an alert its name."""
    for token, following in pairwise(tokens):
        if token.type == "heading_open":
            parts = (x.content for x in following.children or ())
            token.attrs["id"] = re.sub(r"[^\w -]", "", "".join(parts).lower()).replace(" ", "-")
    for token, content in zip(tokens, tokens[2:], strict=False):
        if token.type == "list_item_open" and (name := re.match(r"`([A-Z_]+)`", content.content)):
            token.attrs["id"] = name[1]


def _align_cells(tokens: list[Token]) -> None:
    """Align table cells by an attribute, as the content security policy forbids inline styles."""
    for token in tokens:
        if style := token.attrs.pop("style", None):
            token.attrs["align"] = str(style).removeprefix("text-align:")


def _remove_dead_links(tokens: list[Token], page: str, names: Container[str]) -> None:
    """Turn the links to source files, which are not served, into plain text."""
    links = (x for token in tokens for x in token.children or () if x.type == "link_open")
    for link in links:
        url = urlsplit(str(link.attrs["href"]))
        target = posixpath.normpath(posixpath.join(posixpath.dirname(page), url.path))
        if url.path and not url.scheme and target not in names:
            del link.attrs["href"]
