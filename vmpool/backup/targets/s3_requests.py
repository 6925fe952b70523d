"""Sends the few S3 requests that restic has no command for, with Signature Version 4.

The keys come from the environment. As for restic, a location without `s3:` is a local directory.
"""

import base64
import hashlib
import hmac
import html
import os
import re
from datetime import UTC, datetime
from http.client import HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode, urlsplit

from shared.process.files import write_atomically
from vmpool.backup.store.description import is_safe_name

S3_SERVER: Final = "s3.amazonaws.com"
REQUEST_TIMEOUT_S: Final = 10.0
RESPONSE_BYTES_MAX: Final = 4 << 20
# A page has up to 1,000 entries.
PAGES_MAX: Final = 1_000
DEFAULT_REGION: Final = "us-east-1"
# The errors that the functions of this module raise.
REQUEST_ERRORS: Final = (OSError, ValueError, HTTPException)
SUBDIRECTORY: Final = re.compile(r"<CommonPrefixes>\s*<Prefix>(?:[^<]*/)?([^</]+)/</Prefix>")
_FILE: Final = re.compile(r"<Key>(?:[^<]*/)?([^</]+)</Key>")
_NEXT_PAGE: Final = re.compile(r"<NextContinuationToken>([^<]+)<")
_ALGORITHM: Final = "AWS4-HMAC-SHA256"


def list_subdirectories(location: str) -> list[str]:
    """Return the names of all directories directly below a location."""
    if not location.startswith("s3:"):
        return [path.name for path in Path(location).glob("*/")]
    names, token = list[str](), ""
    for _ in range(PAGES_MAX):
        page = list_objects(location, token)
        names += SUBDIRECTORY.findall(page)
        if not (found := _NEXT_PAGE.search(page)):
            break
        token = html.unescape(found[1])
    return names


def list_files(location: str) -> list[str]:
    """Return the names of the objects directly below a location, or at least 1,000 of them."""
    if not location.startswith("s3:"):
        return [path.name for path in Path(location).glob("*") if path.is_file()]
    return _FILE.findall(list_objects(location))


def list_objects(location: str, token: str = "") -> str:
    """Return a page of the server's XML listing of the objects and directories at a location."""
    bucket_url, path = _split(location)
    query = {"continuation-token": token} if token else {}
    query |= {"delimiter": "/", "list-type": "2", "prefix": path and f"{path}/"}
    return _send(f"{bucket_url}?{urlencode(query, quote_via=quote)}")


def put_object(location: str, content: bytes) -> None:
    """Create or replace the small object at a location."""
    if not location.startswith("s3:"):
        Path(location).parent.mkdir(parents=True, exist_ok=True)
        write_atomically(Path(location), content)
        return
    bucket_url, path = _split(location)
    _send(f"{bucket_url}/{quote(path)}", "PUT", content)


def delete_object(location: str) -> None:
    """Delete the object at a location, if it exists."""
    if not location.startswith("s3:"):
        Path(location).unlink(missing_ok=True)
        return
    bucket_url, path = _split(location)
    _send(f"{bucket_url}/{quote(path)}", "DELETE")


def _split(location: str) -> tuple[str, str]:
    """Return the URL of a location's bucket, and the path in that bucket."""
    address = location.removeprefix("s3:")
    parts = urlsplit(address if re.match("https?://", address) else f"https://{address}")
    bucket, _, path = parts.path.strip("/").partition("/")
    return f"{parts.scheme}://{parts.netloc}/{quote(bucket)}", path


def _send(url: str, method: str = "GET", content: bytes | None = None) -> str:
    """Send a request, and return the response's body."""
    from urllib.error import HTTPError
    from urllib.request import Request

    from shared.network.http_proxy import url_opener
    from shared.network.outside_servers import outside_context

    context = outside_context(os.environ.get("RESTIC_CACERT", ""))

    def fetch(url: str, region: str) -> str:
        request = Request(url, content, method=method)  # noqa: S310 - the scheme is http or https
        for name, value in signed_headers(url, region, datetime.now(UTC), method, content).items():
            request.add_unredirected_header(name, value)
        with url_opener(None, context).open(request, timeout=REQUEST_TIMEOUT_S) as response:
            return str(response.read(RESPONSE_BYTES_MAX).decode(errors="replace"))

    try:
        return fetch(url, os.environ.get("AWS_DEFAULT_REGION") or DEFAULT_REGION)
    except HTTPError as error:
        with error:
            named = re.search(rb"<Region>([\w-]+)</Region>", error.read(RESPONSE_BYTES_MAX))
            region = error.headers.get("x-amz-bucket-region", named[1].decode() if named else "")
        if not is_safe_name(region):
            raise
    # Amazon serves a bucket only at the endpoint of its region.
    regional = url.replace(f"//{S3_SERVER}/", f"//s3.{region}.amazonaws.com/", 1)
    try:
        return fetch(regional, region)
    except HTTPError as error:
        error.close()
        raise


def signed_headers(
    url: str, region: str, now: datetime, method: str = "GET", content: bytes | None = None
) -> dict[str, str]:
    """Return the headers that authenticate a request.

    The query of `url` must be canonical: sorted by name, and percent-encoded.
    """
    parts, timestamp = urlsplit(url), f"{now:%Y%m%dT%H%M%SZ}"
    headers, content_hash = dict[str, str](), hashlib.sha256(content or b"").hexdigest()
    if content is not None:
        # A bucket with object lock requires the MD5 hash.
        md5 = base64.b64encode(hashlib.md5(content, usedforsecurity=False).digest()).decode()
        headers = {"content-md5": md5, "content-type": "application/octet-stream"}
    headers |= {"host": parts.netloc, "x-amz-content-sha256": content_hash, "x-amz-date": timestamp}
    if token := os.environ.get("AWS_SESSION_TOKEN"):
        headers["x-amz-security-token"] = token
    names, lines = ";".join(headers), [f"{name}:{value}" for name, value in headers.items()]
    request = "\n".join([method, parts.path, parts.query, *lines, "", names, content_hash])
    scope = f"{timestamp[:8]}/{region}/s3/aws4_request"
    text = "\n".join([_ALGORITHM, timestamp, scope, hashlib.sha256(request.encode()).hexdigest()])
    signature = f"AWS4{os.environ.get('AWS_SECRET_ACCESS_KEY', '')}".encode()
    for part in (*scope.split("/"), text):
        signature = hmac.digest(signature, part.encode(), "sha256")
    credential = f"{os.environ.get('AWS_ACCESS_KEY_ID', '')}/{scope}"
    fields = f"Credential={credential}, SignedHeaders={names}, Signature={signature.hex()}"
    return headers | {"authorization": f"{_ALGORITHM} {fields}"}
