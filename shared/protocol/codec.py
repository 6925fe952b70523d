"""Encodes typed values as msgpack, and decodes them according to their type annotations.

Unknown fields are ignored and missing fields get their defaults, so different versions can read
each other's messages. The members of a union of Structs are distinguished by the tag in `type`,
which defaults to the class name. Every decoding error is a DecodeError.
"""

import functools
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec

EPOCH: Final = datetime.fromtimestamp(0, UTC)
_ENCODER: Final = msgspec.msgpack.Encoder()


class DecodeError(ValueError):
    """The bytes do not contain a value of the expected type."""


@functools.lru_cache(maxsize=64)
def datetime_from_us(microseconds: int) -> datetime:
    """Convert microseconds since the Unix epoch to a UTC datetime.

    The result is cached, because all events of a commit have the same time.
    """
    return EPOCH + timedelta(0, 0, microseconds)


def datetime_to_us(moment: datetime) -> int:
    """Convert a timezone-aware datetime to microseconds since the Unix epoch."""
    delta = moment - EPOCH
    return (delta.days * 86_400 + delta.seconds) * 1_000_000 + delta.microseconds


def tag_of(struct: msgspec.Struct | type[msgspec.Struct]) -> str:
    """Return the tag that identifies a Struct on the wire, which can differ from its class name."""
    return str(struct.__struct_config__.tag)


def encode(value: object) -> bytes:
    """Return `value` as msgpack. The encoding is deterministic."""
    return _ENCODER.encode(value)


def decode[T](data: bytes | msgspec.Raw, annotation: type[T]) -> T:
    """Return the typed value in `data`; parts annotated as msgspec.Raw are not decoded.

    Raises:
        DecodeError: the bytes do not match the annotation.
    """
    try:
        decoder: msgspec.msgpack.Decoder[T] = _decoder(annotation)  # type: ignore[arg-type]
        return decoder.decode(data)
    except Exception as error:
        # Untrusted input can raise more than msgspec's own errors, for example RecursionError.
        raise _decode_error(annotation, error) from error


@functools.cache
def _decoder(annotation: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(annotation)


def from_plain[T](plain: object, annotation: type[T]) -> T:
    """Convert a value made of basic msgpack or JSON types to the annotated type.

    Raises:
        DecodeError: The value does not match the annotation.
    """
    try:
        return msgspec.convert(plain, annotation)
    except Exception as error:  # As above.
        raise _decode_error(annotation, error) from error


def _decode_error(annotation: object, error: Exception) -> DecodeError:
    return DecodeError(
        f"not a {getattr(annotation, '__name__', annotation)}: {type(error).__name__}: {error}"
    )
