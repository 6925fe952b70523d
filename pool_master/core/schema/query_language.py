"""Parser for the filter expressions of `get_all_records_where`.

An expression consists of comparisons (`value = value`), `and`, `or`, `not`, parentheses, `true` and
`false`. A value is `field "name"` or `"literal"`. Fields are compared as text. XenServer's database
names, such as `name__label`, are accepted too.
"""

import re
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple

from shared.xenapi.errors import InvalidValue

Predicate = Callable[[dict[str, Any]], bool]
Reader = Callable[[dict[str, Any]], str]

TOKEN: Final = re.compile(r'\s*(?:("(?:[^"\\]|\\.)*"|\'(?:[^\'\\]|\\.)*\')|([A-Za-z_]+)|([()=]))')
DEPTH_MAX: Final = 50
LENGTH_MAX: Final = 10_000
# The limit on comparisons and constants, each of which is evaluated for every object of the class.
TERMS_MAX: Final = 200


class Query(NamedTuple):
    """A compiled expression. Each record that `matches` has the `required` texts, by field name."""

    matches: Predicate
    required: dict[str, str]

    def __call__(self, record: dict[str, Any]) -> bool:
        """Return whether the record matches."""
        return self.matches(record)


def parse_query(expression: str, fields: Collection[str]) -> Query:
    """Compile the expression to a predicate on wire records that have these fields.

    Raises:
        InvalidValue: the expression has a syntax error, names an unknown field, or is too long,
            too deeply nested or has more than TERMS_MAX comparisons.
    """
    if len(expression) > LENGTH_MAX:
        raise InvalidValue("expr", f"{len(expression)} characters (the limit is {LENGTH_MAX})")
    parser = _Parser(expression, fields)
    predicate = parser.disjunction(0)
    parser.expect_end()
    return Query(predicate, parser.required)


def text_of(value: Any) -> str:
    """Return a field's value as the text that a filter expression compares.

    A boolean becomes "true" or "false", and a time has the form 20260131T12:00:00Z.
    """
    if isinstance(value, bool):
        return "true" if value else "false"
    if hasattr(value, "strftime"):
        return str(value.strftime("%Y%m%dT%H:%M:%SZ"))
    return str(value)


class _Parser:
    """A recursive descent parser for one expression."""

    def __init__(self, expression: str, fields: Collection[str]) -> None:
        self._expression = expression
        self._fields = fields
        self._tokens = self._tokenise(expression)
        self._position = 0
        self.required: dict[str, str] = {}
        count = sum(map(self._tokens.count, ("=", "true", "false")))
        if count > TERMS_MAX:
            raise InvalidValue("expr", f"{count} comparisons (the limit is {TERMS_MAX})")

    def _tokenise(self, expression: str) -> list[str]:
        tokens, position = [], 0
        text = expression.rstrip()
        while position < len(text):
            found = TOKEN.match(text, position)
            if found is None:
                raise self._error()
            tokens.append(found[0].strip())
            position = found.end()
        return tokens

    def _error(self) -> InvalidValue:
        return InvalidValue("expr", self._expression[:200])

    def _peek(self) -> str:
        return self._tokens[self._position] if self._position < len(self._tokens) else ""

    def _take(self) -> str:
        token = self._peek()
        self._position += 1
        return token

    def _expect(self, token: str) -> None:
        if self._take() != token:
            raise self._error()

    def expect_end(self) -> None:
        """Raise InvalidValue if tokens remain after the expression."""
        if self._position != len(self._tokens):
            raise self._error()

    def disjunction(self, depth: int) -> Predicate:
        """Parse one or more terms joined by `or`, and return their predicate.

        `depth` is the current nesting level.
        """
        terms = [self._conjunction(depth)]
        while self._peek() == "or":
            self._take()
            terms.append(self._conjunction(depth))
        if depth == 0 and len(terms) > 1:
            self.required.clear()
        return terms[0] if len(terms) == 1 else lambda record: any(term(record) for term in terms)

    def _conjunction(self, depth: int) -> Predicate:
        terms = [self._factor(depth)]
        while self._peek() == "and":
            self._take()
            terms.append(self._factor(depth))
        return terms[0] if len(terms) == 1 else lambda record: all(term(record) for term in terms)

    def _factor(self, depth: int) -> Predicate:
        if depth > DEPTH_MAX:
            raise self._error()
        match self._peek():
            case "not":
                self._take()
                negated = self._factor(depth + 1)
                return lambda record: not negated(record)
            case "(":
                self._take()
                inner = self.disjunction(depth + 1)
                self._expect(")")
                return inner
            case "true" | "false":
                is_true = self._take() == "true"
                return lambda _record: is_true
            case _:
                return self._comparison(depth)

    def _comparison(self, depth: int) -> Predicate:
        first, left = self._position, self._value()
        self._expect("=")
        right = self._value()
        match self._tokens[first : self._position]:
            case ["field", name, "=", text] if depth == 0:
                self.required[self._literal(name).replace("__", "_")] = self._literal(text)
        return lambda record: left(record) == right(record)

    def _value(self) -> Reader:
        token = self._take()
        if token == "field":  # noqa: S105 - a word of the grammar
            name = self._literal(self._take()).replace("__", "_")
            if name not in self._fields:
                raise InvalidValue("expr", f"unknown field {name[:200]}")
            return lambda record: text_of(record[name])
        literal = self._literal(token)
        return lambda _record: literal

    def _literal(self, token: str) -> str:
        if len(token) < 2 or token[0] not in "\"'":
            raise self._error()
        return re.sub(r"\\(.)", r"\1", token[1:-1])
