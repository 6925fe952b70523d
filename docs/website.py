"""Builds the documentation as a searchable website with Zensical (`make docs-site`).

The Markdown files are written to be read in a checkout or on a Git hosting service. This module
adapts a temporary copy of them for the site:

- A link to a source file points to a read-only copy of that file in the site. A link to a source
  directory becomes plain text.
- Lists and tables are converted to the dialect of Python-Markdown, Zensical's parser.
- The navigation is derived from the headings and links of docs/README.md.

The build needs no network, and the site loads nothing from other servers. The build fails if a
link or an anchor is broken, or if a page is missing from the navigation.
"""

import html
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from markdown_it import MarkdownIt

ROOT: Final = Path(__file__).resolve().parents[1]
OUTPUT: Final = Path("build/docs-site")
HOME: Final = Path("README.md")
INDEX: Final = Path("docs/README.md")
IMAGE_SUFFIXES: Final = (".png", ".svg")
BUILD_TIMEOUT_S: Final = 600
LIST_INDENT: Final = 4
# Code comes first, so that text in code that looks like a link is skipped.
CODE_OR_LINK: Final = re.compile(
    r"^ *```.*?^ *```|`[^`]*`"
    r"|\[(?P<text>(?:`[^`]*`|[^\[\]`])*)\]\((?P<path>[^)#\s:]+)(?P<anchor>#[^)\s]*)?\)",
    re.MULTILINE | re.DOTALL,
)
CONFIG: Final = {
    "site_name": "vmpool",
    "use_directory_urls": False,
    "theme": {
        "font": False,  # The default fonts are loaded from Google.
        "features": ["content.code.copy", "navigation.indexes", "search.highlight"],
        "palette": [
            {"media": "(prefers-color-scheme: light)", "scheme": "default"},
            {"media": "(prefers-color-scheme: dark)", "scheme": "slate"},
        ],
    },
    "markdown_extensions": [
        "pymdownx.highlight",
        "pymdownx.superfences",
        "pymdownx.tasklist",
        "sane_lists",  # Keeps the first number of a list.
        "tables",
        # This function generates the same anchors as GitHub.
        {"toc": {"permalink": True, "slugify": "SLUGIFY"}},
    ],
}
SLUGIFY: Final = "!!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}"

# Each entry is the path of a page, or a title with the entries of its section.
Navigation = list[Any]


def build(root: Path, output: Path) -> None:
    """Build the site for the checkout in `root`, and replace the directory `output` with it.

    Raises:
        SystemExit: A link is broken, a page is not in the navigation, or Zensical failed.
    """
    pages = [path.relative_to(root) for path in (*root.glob("*.md"), *root.glob("docs/**/*.md"))]
    navigation = read_navigation(root)
    if unlisted := [str(page) for page in pages if f'"{page}"' not in json.dumps(navigation)]:
        raise SystemExit(f"docs-site: not in the navigation: {unlisted}. Add them to {INDEX}.")
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        for page in pages:
            text = indent_lists(rewrite_links(root, page, project / "pages"))
            _write(project / "pages" / page, unescape_pipes(text).encode())
        # JSON is a subset of YAML.
        config = json.dumps({**CONFIG, "docs_dir": "pages", "nav": navigation})
        (project / "mkdocs.yml").write_text(config.replace('"SLUGIFY"', SLUGIFY))
        argv = [sys.executable, "-m", "zensical", "build", "--strict"]
        if subprocess.run(argv, cwd=project, check=False, timeout=BUILD_TIMEOUT_S).returncode:
            raise SystemExit("docs-site: Zensical failed, for the reason above.")
        shutil.rmtree(output, ignore_errors=True)
        shutil.copytree(project / "site", output)


def read_navigation(root: Path) -> Navigation:
    """Return a section for each heading of the index, with the pages that are linked below it."""
    navigation: Navigation = [{"Overview": str(HOME)}, {"Contents": str(INDEX)}]
    for section in (root / INDEX).read_text(encoding="utf-8").split("\n## ")[1:]:
        own, *subsections = section.split("\n### ")
        entries = _list_entries(root, own)
        entries += [{_title(text): _list_entries(root, text)} for text in subsections]
        navigation.append({_title(own): entries})
    return navigation


def _title(section: str) -> str:
    return section.partition("\n")[0]


def _list_entries(root: Path, section: str) -> Navigation:
    """Return the pages that a section links to. A README.md stands for its whole directory."""
    entries: Navigation = []
    for link in CODE_OR_LINK.finditer(section):
        if not link["path"]:
            continue
        page = _resolve(INDEX, link["path"])
        if page.name == "README.md":
            others = sorted({path.name for path in (root / page.parent).glob("*.md")} - {page.name})
            entries.append({link["text"]: [str(page.parent / x) for x in (page.name, *others)]})
        else:
            entries.append({link["text"].replace("`", ""): str(page)})
    return entries


def _resolve(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / link))


def rewrite_links(root: Path, page: Path, staging: Path) -> str:
    """Return a page's text for the site, and copy the files that it links to into `staging`."""

    def rewrite(link: re.Match[str]) -> str:
        if not link["path"]:
            return link[0]
        target = _resolve(page, link["path"])
        if not (root / target).exists():
            raise SystemExit(f"docs-site: {page} links to {target}, which does not exist.")
        if (root / target).is_dir():
            return link["text"]
        if target.suffix == ".md" and not target.is_relative_to("examples"):
            return link[0]
        if target.suffix in IMAGE_SUFFIXES:
            _write(staging / target, (root / target).read_bytes())
            return link[0]
        # Zensical skips hidden files and directories, such as .github.
        copy = Path("source", f"{str(target).removeprefix('.')}.html")
        source = html.escape((root / target).read_text(encoding="utf-8"))
        view = f'<!doctype html><meta charset="utf-8"><title>{target}</title><pre>{source}</pre>'
        _write(staging / copy, view.encode())
        return f"[{link['text']}]({os.path.relpath(copy, page.parent)})"

    return CODE_OR_LINK.sub(rewrite, (root / page).read_text(encoding="utf-8"))


def indent_lists(text: str) -> str:
    """Convert CommonMark lists to the stricter form that Python-Markdown requires.

    Python-Markdown needs the content of an item indented by four spaces. It also needs a blank
    line before a list, and between the items of a list that contains blank lines.
    """
    lines = text.split("\n")
    indents = [0] * len(lines)
    blank_before = set()
    is_loose = False
    for token in MarkdownIt().disable("inline").parse(text):
        start, end = token.map or (0, 0)
        if token.type.endswith("_list_open") and token.level == 0:
            is_loose = "\n\n" in "\n".join(lines[start:end]).strip()
            blank_before.add(start)
        elif token.type == "list_item_open":
            marker_width = len(f"{token.info}{token.markup} ")
            for number in range(start + 1, end):
                indents[number] += LIST_INDENT - marker_width
            if is_loose:
                blank_before.add(start)
    return "\n".join(
        "\n" * (number in blank_before) + (line and " " * indents[number] + line)
        for number, line in enumerate(lines)
    )


def unescape_pipes(text: str) -> str:
    """Remove the backslash that GitHub requires before a pipe in a table's code span."""

    def unescape_row(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"^\|.*", unescape_row, text, flags=re.MULTILINE)


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


if __name__ == "__main__":
    build(ROOT, ROOT / OUTPUT)
    print(f"docs-site: to read and search it, run: python3 -m http.server -b localhost -d {OUTPUT}")
