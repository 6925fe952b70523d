"""Converts the docstrings of API methods and the descriptions of classes to Markdown.

The text can have paragraphs, `##` headings, flat lists and code blocks, separated by blank lines.
The full names of methods and the paths of documents become links, relative to docs/api.
"""

import inspect
import posixpath
import re
from pathlib import Path
from typing import Final

from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.classes import CLASSES
from pool_master.core.schema.datamodel import ApiMethod

ROOT: Final = Path(__file__).parents[1]
LIST_MARKER: Final = re.compile(r"- |\d+\. ")
BLOCK: Final = re.compile(r"^```.*?^```|\S.*?(?=\n\n|\Z)", re.DOTALL | re.MULTILINE)
# Matches a document's path, a code span, or a word that may be a method's full name.
MENTION: Final = re.compile(r"(\()?(docs/[\w/-]+\.md)(#[\w-]+)?|`[^`]*`|\b\w+\.\w+")
# The methods that have a section in docs/api.
SECTIONS: Final = {
    f"{model.name}.{method.name}": f"{model.name}.md#{method.name.lower()}"
    for model in CLASSES
    for method in model.methods
    if method.request is not AccessorRequest and not method.is_hidden
}


def method_blocks(method: ApiMethod) -> list[str]:
    """Return a method's description. Its docstring has the layout, unless `doc` overrides it."""
    docstring = method.request.__doc__ or ""
    return markdown_blocks(docstring if docstring.split() == method.doc.split() else method.doc)


def markdown_blocks(text: str) -> list[str]:
    """Return the blocks of a text, with each paragraph and list item on one line."""
    return [
        block if block.startswith("```") else MENTION.sub(_link, _unwrap(block))
        for block in BLOCK.findall(inspect.cleandoc(text).strip())
    ]


def _unwrap(block: str) -> str:
    return re.sub(r"\n +" if LIST_MARKER.match(block) else r"\n *", " ", block)


def _link(mention: re.Match[str]) -> str:
    bracket, path, anchor = mention.groups("")
    if path:
        link = f"[{_title(path, anchor[1:])}]({posixpath.relpath(path, 'docs/api')}{anchor})"
        return f"(see {link}" if bracket else link
    name = mention[0].strip("`")
    return f"[`{name}`]({SECTIONS[name]})" if name in SECTIONS else mention[0]


def _title(path: str, anchor: str) -> str:
    """Return the heading that a link leads to. The pages in docs/api may not be written yet."""
    if path.startswith("docs/api/"):
        return anchor.replace("-", " ") or Path(path).stem
    headings: list[str] = re.findall(r"^#+ (.*)", (ROOT / path).read_text("utf-8"), re.MULTILINE)
    for heading in headings:
        if anchor in {"", re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")}:
            return heading
    raise ValueError(f"a docstring refers to {path}#{anchor}, but that page has no such heading")
