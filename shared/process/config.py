"""Loads a service's configuration into a frozen dataclass.

Values come from a TOML file and from environment variables, which override the file. A variable's
name is a prefix followed by the key in upper case. An unknown or invalid key stops the service at
startup with a one-line error.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import Field, field, fields
from pathlib import Path
from typing import Any

import msgspec

from shared.process.documents import read_toml_file


class ConfigError(ValueError):
    """The configuration is invalid. The one-line message names the key or file and the reason."""


class UnknownKeyError(ConfigError):
    """The file or the environment sets `key`, which the service does not have."""

    def __init__(self, key: str) -> None:
        super().__init__(f"{key}: no such key")
        self.key = key


def setting(default: Any, meaning: str) -> Any:
    """Declare a configuration key with its default and its description."""
    return field(default=default, metadata={"meaning": meaning})


def load_settings[T](
    settings: type[T],
    path: Path | None,
    *,
    prefix: str,
    environment: Mapping[str, str] = os.environ,
) -> T:
    """Return the `settings` dataclass filled from the TOML file, if any, and the environment.

    `prefix` starts the names of the environment variables, which override the file.

    Raises:
        ConfigError: The file is unreadable, a key is unknown, or a value is invalid.
    """
    values = _from_file(path) if path else {}
    known: dict[str, Field[Any]] = {each.name: each for each in fields(settings)}  # type: ignore[arg-type]
    for name in values:
        if name not in known:
            raise UnknownKeyError(name)
    keys_by_variable = {prefix + name.upper(): name for name in known}
    for variable, text in environment.items():
        if variable in keys_by_variable:
            values[keys_by_variable[variable]] = text
        elif variable.startswith(prefix):
            raise UnknownKeyError(variable)
    typed = {name: _convert_value(name, known[name].type, value) for name, value in values.items()}
    return settings(**typed)


def as_toml(values: Mapping[str, object]) -> str:
    """Return a TOML text for `load_settings` from strings, numbers, booleans and lists of them."""
    # JSON values are valid TOML, except characters written as surrogate pairs; hence
    # ensure_ascii=False.
    lines = (f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items())
    return "".join(lines)


def _from_file(path: Path) -> dict[str, Any]:
    try:
        return read_toml_file(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path}: not TOML: {error}") from error


def _convert_value(name: str, annotation: Any, value: Any) -> Any:
    """Convert a value to the key's type. A string is split at commas if a tuple is expected.

    Conversion is lax, so "5" is a valid integer.

    Raises:
        ConfigError: The value does not fit the type. The message starts with `name`.
    """
    if annotation == tuple[str, ...] and isinstance(value, str):
        value = [part.strip() for part in value.split(",") if part.strip()]
    try:
        return msgspec.convert(value, annotation, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{name}: {error}") from error
