"""Generates the mutants of a source file with mutmut's operators.

Like mutmut, this module mutates only functions. It leaves out their signatures, annotations,
assertions, log calls, metrics, and the text of messages. It adds one operator, which mutmut lacks:
the deletion of a call, a `raise` or an early exit.

mutmut's operators are no public API, so its version is pinned. cosmic-ray would generate eleven
mutants for each operator, and drop no argument.

See docs/development/tests.md#run-mutation-tests.
"""

import re
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, Final

import libcst as cst
from libcst.metadata import MetadataWrapper, WhitespaceInclusivePositionProvider
from mutmut.mutation.mutators import mutation_operators

from tests.mutants.mutant import Mutant, one_line

# One change of a string shows whether a test depends on it.
UNUSED_OPERATORS: Final = ("string.lower", "string.upper")
REPORTING_CALL: Final = re.compile(r"(self\.)?_?(log|metrics)\b")
MUTABLE_NODES: Final = (
    *(cst.BaseExpression, cst.BaseSmallStatement),
    *(cst.BaseCompOp, cst.ComparisonTarget, cst.Match),
)
SKIPPED_NODES: Final = (cst.Annotation, cst.Assert, cst.Decorator, cst.Parameters)
INDENT: Final = "    "


def generate(file: str, text: str) -> list[Mutant]:
    """Return the mutants of `file`, whose content is `text`, in the order of the source."""
    source = _Source(file, text)
    mutants = (
        mutant
        for name, function, depth in _functions(source.module, "", 0)
        for mutant in source.mutants_of(name, function, depth)
    )
    return list({mutant.key: mutant for mutant in mutants}.values())


def _functions(scope: Any, prefix: str, depth: int) -> Iterator[tuple[str, Any, int]]:
    """Yield the name, the node and the depth of indentation of each function and method."""
    for node in scope.body:
        if isinstance(node, cst.FunctionDef):
            yield prefix + node.name.value, node, depth
        elif isinstance(node, cst.ClassDef):
            yield from _functions(node.body, f"{prefix}{node.name.value}.", depth + 1)


class _Source:
    def __init__(self, file: str, text: str) -> None:
        self._file, self._text = file, text
        self.module = cst.parse_module(text)
        wrapper = MetadataWrapper(self.module, unsafe_skip_copy=True)
        self._ranges = wrapper.resolve(WhitespaceInclusivePositionProvider)
        self._line_offsets = [0, *accumulate(map(len, text.splitlines(keepends=True)))]

    def mutants_of(self, name: str, function: Any, depth: int) -> Iterator[Mutant]:
        start, end = self._span(function)
        original = self._text[start:end]
        for node, statement, level in self._walk(function.body, function, depth):
            for operator, replacement in self._changes(node, function):
                mutated = self._replace(node, replacement, level)
                tail = len(self._text) - end
                offset, old, new = _changed_lines(original, mutated[start : len(mutated) - tail])
                lines = self._ranges[statement].start.line, self._ranges[node].end.line
                yield Mutant(
                    file=self._file,
                    place=name,
                    operator=operator,
                    offset=start + offset,
                    old=old,
                    new=new,
                    lines=lines,
                )

    def _walk(self, node: Any, statement: Any, depth: int) -> Iterator[tuple[Any, Any, int]]:
        """Yield each node that may be mutated, its statement, and the statement's indentation."""
        if isinstance(node, SKIPPED_NODES) or self._is_reporting(node):
            return
        if isinstance(node, cst.BaseStatement | cst.BaseSmallStatement | cst.MatchCase):
            statement = node
        if isinstance(node, MUTABLE_NODES):
            yield node, statement, depth
        if not isinstance(node, cst.Raise):
            for child in node.children:
                is_nested = isinstance(node, cst.IndentedBlock) or isinstance(child, cst.MatchCase)
                yield from self._walk(child, statement, depth + is_nested)

    def _is_reporting(self, node: Any) -> bool:
        """Return whether the node is a log call, a change of a metric, or a string of words."""
        if isinstance(node, cst.SimpleString):
            return " " in node.value
        call = node.value if isinstance(node, cst.Expr) else node
        return isinstance(call, cst.Call) and bool(
            REPORTING_CALL.match(self._text, self._span(call)[0])
        )

    def _changes(self, node: Any, function: Any) -> Iterator[tuple[str, Any]]:
        for node_type, name, operator in mutation_operators:
            if isinstance(node, node_type) and name not in UNUSED_OPERATORS:
                yield from ((name, changed) for changed in operator(node))
        is_call = isinstance(node, cst.Expr) and isinstance(node.value, cst.Call | cst.Await)
        is_exit = isinstance(node, cst.Return | cst.Continue | cst.Break)
        is_early = is_exit and self._text[self._span(node)[1] : self._span(function)[1]].strip()
        if is_call or is_early or isinstance(node, cst.Raise):
            yield "statement.deletion", cst.Pass()

    def _replace(self, node: Any, replacement: Any, depth: int) -> str:
        """Return the text of the file with one node replaced."""
        start, end = self._span(node)

        def code(each: Any) -> str:
            return re.sub(r"\n(?=.)", "\n" + INDENT * depth, self.module.code_for_node(each))

        if code(node) == self._text[start:end]:
            return self._text[:start] + code(replacement) + self._text[end:]
        # This is always right, but a hundred times slower.
        return str(self.module.deep_replace(node, replacement).code)

    def _span(self, node: Any) -> tuple[int, int]:
        start, end = self._ranges[node].start, self._ranges[node].end
        offsets = self._line_offsets
        return offsets[start.line - 1] + start.column, offsets[end.line - 1] + end.column


def _changed_lines(original: str, mutated: str) -> tuple[int, str, str]:
    """Return the offset, the old text and the new text of the lines that differ.

    Preceding lines are added until the old text occurs only once in `original`.
    """
    old, new = original.splitlines(keepends=True), mutated.splitlines(keepends=True)
    head, tail, shorter = 0, 0, min(len(old), len(new))
    while head < shorter and old[head] == new[head]:
        head += 1
    while head + tail < shorter and old[-1 - tail] == new[-1 - tail]:
        tail += 1
    old, new, whole = old[: len(old) - tail], new[: len(new) - tail], one_line(original)
    while head and whole.count(one_line("".join(old[head:]))) > 1:
        head -= 1
    return len("".join(old[:head])), "".join(old[head:]), "".join(new[head:])
