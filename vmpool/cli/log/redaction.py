"""Removes secrets from text that leaves the machine.

Secrets that are found in the pool's files are removed wherever they occur. So is any text that
looks like a secret, and the value of any key whose name suggests one. When in doubt, the module
removes too much rather than too little.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

REMOVED: Final = "[removed]"
# Shorter secrets would also match parts of ordinary words.
SECRET_CHARACTERS_MIN: Final = 6
FILE_BYTES_MAX: Final = 1 << 20

_SENSITIVE_WORDS: Final = (
    "passw|passphrase|pass(?![a-z])|pwd|secret|token|seed|credential|private|(?:api|access)[_-]?key"
    # SNMP communities, IPMI's Kg key, and data that users pass to their guests.
    "|communit|hexadecimal[_-]?kg|pv_(?:bootloader_|legacy_)?args|kernel_args|xenstore_data|user-?data"
)
_SECRET_KEY: Final = re.compile(rf"(?i).*(?:{_SENSITIVE_WORDS}).*|key|logins")
# Keys that name a file or a limit, such as password_file and tokens_max, are not secret.
_PLAIN_KEY: Final = re.compile(r"(?i).*_(?:file|max|s)")
# The lookbehind prevents a new search from each character of a long word.
_SECRET_ASSIGNMENT: Final = re.compile(
    rf"""(?ix)(?P<key>["']?(?<![\w.-])[\w.-]*(?:{_SENSITIVE_WORDS})(?![\w-]*_(?:file|max|s)\b)[\w-]*\\?["']?\s*[:=]\s*)"""
    r"""(?P<value>\\"[^"]*"|"(?:[^"\\]|\\.)*"|'[^']*'|[^\s,;}\]]+)"""
)
_SECRET_PATTERNS: Final = (
    re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----", re.DOTALL),
    re.compile(r"\bS[ACNOUX][A-Z2-7]{50,}"),  # NATS NKey seeds
    re.compile(r"\bvmpool_[0-9a-f]{32}_[\w-]{20,}"),  # API tokens
    re.compile(r"\bvmpool-recovery-[0-9a-f]+"),
    re.compile(r"\bwhsec_[\w+/=-]+"),
    re.compile(r"\$(?:scrypt|sha256)\$[^\s\"']+"),
    re.compile(r"(?<=://)[^/\s:@\"']+:[^/\s@\"']+(?=@)"),  # user:password@host
)
# Chat services accept anyone who knows a webhook's URL, so the part after the host is a secret.
_WEBHOOK_URL: Final = re.compile(r"""(\b\w*url["']?\s*[:=]\s*["']https?://[^/\s"']+/)[^\s"']+""")
# The names of files that contain only secrets.
_SECRET_FILES: Final = re.compile(r"(?i).*(passw|token|seed|secret)[^.]*|.*\.(seed|key)|key\.pem")


class Redactor:
    """Collects the secrets in the given files and directories, and removes them from text."""

    def __init__(self, paths: list[Path]) -> None:
        found = {secret for path in paths for secret in _secrets_in(path)}
        known = {secret for secret in found if len(secret) >= SECRET_CHARACTERS_MIN}
        # Match the longest first, because one secret may contain another.
        ordered = sorted(known, key=lambda secret: (-len(secret), secret))
        self._known = re.compile("|".join(map(re.escape, ordered))) if ordered else None

    def text(self, text: str) -> str:
        """Return `text` with its recognizable secrets replaced by "[removed]".

        These are the collected secrets of at least `SECRET_CHARACTERS_MIN` characters, known
        formats such as private keys and tokens, the paths of webhook URLs, and values assigned to
        keys with sensitive names.
        """
        if self._known is not None:
            text = self._known.sub(REMOVED, text)
        for pattern in _SECRET_PATTERNS:
            text = pattern.sub(REMOVED, text)
        text = _WEBHOOK_URL.sub(rf"\1{REMOVED}", text)
        return _SECRET_ASSIGNMENT.sub(lambda found: f'{found["key"]}"{REMOVED}"', text)

    def json(self, value: Any) -> str:
        """Return `value` as indented JSON, with recognizable secrets replaced by "[removed]".

        The value of a key with a sensitive name is replaced as a whole, and other strings pass
        through `text`. Keys are not redacted.
        """
        return json.dumps(self._redact(value), indent=1)

    def _redact(self, value: Any) -> Any:
        """Return a copy of a JSON-like value with its secrets replaced, at any depth.

        The value of a secret key is replaced as a whole. So is the "value" of a dictionary whose
        "field" or "key" entry names a secret. Other numbers, booleans and None are kept. Any other
        scalar is converted to a string and passed through `text`.
        """
        if isinstance(value, list | tuple):
            return [self._redact(each) for each in value]
        if not isinstance(value, dict):
            is_plain = value is None or isinstance(value, bool | int | float)
            return value if is_plain else self.text(str(value))
        names = {x: value[x] for x in ("field", "key") if isinstance(value.get(x), str)}
        if names and "value" in value:
            # This is a change of a field or map entry. "field" or "key" has the name of the value.
            rest = {key: x for key, x in value.items() if key not in {*names, "value"}}
            is_secret = any(_is_secret(name, value["value"]) for name in names.values())
            changed = REMOVED if is_secret else self._redact(value["value"])
            return {**self._redact(rest), **names, "value": changed}
        return {key: REMOVED if _is_secret(key, x) else self._redact(x) for key, x in value.items()}


def is_secret_file(path: Path) -> bool:
    """Return whether a file's name indicates that it contains only secrets."""
    return _SECRET_FILES.fullmatch(path.name) is not None


def _is_secret(key: str, value: Any) -> bool:
    """Return whether `key` names a secret, and `value` is neither empty, 0 nor a boolean.

    Keys that end with _file, _max or _s name a file or a limit, and are never secret.
    """
    is_named = _SECRET_KEY.fullmatch(key) and not _PLAIN_KEY.fullmatch(key)
    return bool(is_named and value) and not isinstance(value, bool)


def _secrets_in_json(value: Any, *, is_secret: bool = False) -> Iterator[str]:
    """Yield the lines of all values below a secret key in a JSON value, at any depth."""
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _secrets_in_json(each, is_secret=is_secret or _is_secret(key, each))
    elif isinstance(value, list):
        for each in value:
            yield from _secrets_in_json(each, is_secret=is_secret)
    elif is_secret:
        yield from _secret_lines(str(value))


def _secrets_in(root: Path) -> Iterator[str]:
    """Yield the secrets in a file, or in all files below a directory.

    These are the lines of files that `is_secret_file` accepts, values under sensitive keys in JSON
    or in assignments, and text in a known secret format. Files that are unreadable, not text, or
    larger than `FILE_BYTES_MAX` are skipped.
    """
    for path in sorted(root.rglob("*")) if root.is_dir() else [root]:
        try:
            if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
                continue
            text = path.read_text("utf-8-sig")
        except OSError, UnicodeDecodeError:
            continue
        if is_secret_file(path):
            yield from _secret_lines(text)
        if path.suffix == ".json":
            with suppress(ValueError):
                yield from _secrets_in_json(json.loads(text))
        for found in _SECRET_ASSIGNMENT.finditer(text):
            value = found["value"].strip("\"'")
            yield from (value, value.replace('\\"', '"'))
        for pattern in _SECRET_PATTERNS:
            for match in pattern.finditer(text):
                yield from _secret_lines(match[0].replace("\\n", "\n"))


def _secret_lines(text: str) -> Iterator[str]:
    """Yield the strings to redact for a secret text: each line, and any password in that line.

    The password is the last part of user:role:password. Empty lines and PEM delimiters are skipped.
    """
    for line in text.splitlines():
        if line and not line.startswith("-----"):
            yield line
            yield line.split(":", 2)[-1]  # user:role:password
