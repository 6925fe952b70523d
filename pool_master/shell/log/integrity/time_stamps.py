"""RFC 3161 time stamps, with which an external authority certifies when a checkpoint existed.

An attacker with a master's key can sign a backdated checkpoint, but cannot get a backdated time
stamp for it. This module requires the `time-stamps` extra.
"""

import base64
import binascii
from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509

from pool_master.shell.http.post import post
from pool_master.shell.log.integrity.checkpoints import Checkpoint, ParsedCheckpoints
from shared.network.http_proxy import HttpProxy
from shared.tls.key_pairs import read_chain

# The tolerance between a checkpoint's time and its time stamp, for clock skew and the request's
# duration.
TIME_DIFFERENCE_MAX: Final = timedelta(minutes=10)


class TimeStampError(OSError):
    """The authority's response is invalid, or rejects the request."""


def request_time_stamp(url: str, checkpoint: Checkpoint, *, proxy: HttpProxy | None = None) -> str:
    """Request a time stamp for a checkpoint's signature, and return it in base64. This blocks.

    Raises:
        OSError: the authority at `url` is unreachable, or returns no time stamp.
    """
    import rfc3161_client as tsp  # noqa: PLC0415 - an optional package

    request = tsp.TimestampRequestBuilder().data(checkpoint.signature.encode()).build()
    body = post(
        url, request.as_bytes(), {"Content-Type": "application/timestamp-query"}, proxy=proxy
    )
    try:
        response = tsp.decode_timestamp_response(body)
    except ValueError as error:
        raise TimeStampError(f"{url}: {error}") from error
    if response.status not in {tsp.PKIStatus.GRANTED, tsp.PKIStatus.GRANTED_WITH_MODS}:
        raise TimeStampError(f"{url}: {', '.join(response.status_string)}")
    return base64.b64encode(body).decode()


def load_authorities(file: Path) -> list[x509.Certificate]:
    """Return the certificates of time-stamping authorities in a PEM file.

    Raises:
        OSError: the file cannot be read, or contains no certificate.
    """
    return read_chain(file)


def filter_time_stamped(
    parsed: ParsedCheckpoints, authorities: Sequence[x509.Certificate]
) -> ParsedCheckpoints:
    """Return only the checkpoints with a valid time stamp from one of these authorities.

    The time stamp must be within TIME_DIFFERENCE_MAX of the checkpoint's own time. The other
    checkpoints become doubtful, because a forger can keep a master from reaching the authority.
    """
    return parsed.doubt_unless(lambda each: _has_valid_time_stamp(each, authorities))


def _has_valid_time_stamp(checkpoint: Checkpoint, authorities: Sequence[x509.Certificate]) -> bool:
    import rfc3161_client as tsp  # noqa: PLC0415

    builder = tsp.VerifierBuilder()
    for authority in authorities:
        builder = builder.add_root_certificate(authority)
    try:
        body = base64.b64decode(checkpoint.time_stamp, validate=True)
        response = tsp.decode_timestamp_response(body)
        builder.build().verify_message(response, checkpoint.signature.encode())
    except binascii.Error, ValueError, tsp.VerificationError:
        return False
    stamped: datetime = response.tst_info.gen_time
    return abs(stamped - checkpoint.time) <= TIME_DIFFERENCE_MAX
