"""Finds the backup stores of named schedules, which are subdirectories of a directory or bucket.

restic cannot list anything outside a repository, so this module sends its own S3 requests
(ListObjectsV2, with Signature Version 4). The search only improves an error message or saves the
user a step. If it fails, it finds nothing, and the store itself then reports the error.
"""

import hashlib
import hmac
import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from http.client import HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode, urlsplit

from shared.limits.names import is_uuid
from vmpool.backup.store.description import is_safe_name
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.target import S3_SERVER, BackupTarget

SUBDIRECTORIES_MAX: Final = 100
REQUEST_TIMEOUT_S: Final = 10.0
SEARCH_TIMEOUT_S: Final = 30.0
RESPONSE_BYTES_MAX: Final = 1 << 20
DEFAULT_REGION: Final = "us-east-1"
# Every restic repository has this object, and these subdirectories.
RESTIC_CONFIG: Final = "config"
RESTIC_DIRECTORIES: Final = ("data", "index", "keys", "locks", "snapshots")
_CONFIG_KEY: Final = re.compile(rf"<Key>([^<]*/)?{RESTIC_CONFIG}</Key>")
_SUBDIRECTORY: Final = re.compile(r"<CommonPrefixes>\s*<Prefix>(?:[^<]*/)?([^</]+)/</Prefix>")
_ALGORITHM: Final = "AWS4-HMAC-SHA256"


def find_stores(target: BackupTarget) -> tuple[bool, list[str]]:
    """Return whether a target is a backup store, and the names of the stores directly below it.

    The names are valid for `resolve_target`. The result is (False, []) if the search fails.
    """
    with suppress(OSError, ValueError, HTTPException):
        if not isinstance(target, Store):
            return _find_repositories(target.name)
        paths = (target.directory / name for name in _candidates(os.listdir(target.directory)))
        return target.exists, [str(path) for path in paths if _is_store(path)]
    return False, []


def _is_store(path: Path) -> bool:
    with suppress(OSError):  # for example lost+found, which only root can read
        return Store(path).exists
    return False


def _candidates(names: Iterable[str]) -> list[str]:
    """Return the names that a schedule may have. The directory of a VM is named after its UUID."""
    return sorted(x for x in names if is_safe_name(x) and not is_uuid(x))[:SUBDIRECTORIES_MAX]


def _find_repositories(repository: str) -> tuple[bool, list[str]]:
    deadline, listed = time.monotonic() + SEARCH_TIMEOUT_S, _list_objects(repository)
    is_store, nested = bool(_CONFIG_KEY.search(listed)), []
    for name in _candidates(_SUBDIRECTORY.findall(listed)):
        if time.monotonic() > deadline:
            raise TimeoutError
        is_own = is_store and name in RESTIC_DIRECTORIES
        if not is_own and _CONFIG_KEY.search(_list_objects(f"{repository}/{name}")):
            nested.append(f"{repository}/{name}")
    return is_store, nested


def _list_objects(repository: str) -> str:
    """Return the server's XML listing of the objects and subdirectories at a repository's path."""
    from urllib.error import HTTPError
    from urllib.request import Request

    from shared.network.http_proxy import url_opener
    from shared.network.outside_servers import outside_context

    address = repository.removeprefix("s3:")
    parts = urlsplit(address if re.match("https?://", address) else f"https://{address}")
    bucket, _, path = parts.path.strip("/").partition("/")
    query = {"delimiter": "/", "list-type": "2", "prefix": path and f"{path}/"}
    url = f"{parts.scheme}://{parts.netloc}/{quote(bucket)}?{urlencode(query, quote_via=quote)}"
    context = outside_context(os.environ.get("RESTIC_CACERT", ""))

    def fetch(url: str, region: str) -> str:
        request = Request(url)  # noqa: S310 - the scheme is http or https
        for name, value in signed_headers(url, region, datetime.now(UTC)).items():
            request.add_unredirected_header(name, value)
        with url_opener(None, context).open(request, timeout=REQUEST_TIMEOUT_S) as response:
            return str(response.read(RESPONSE_BYTES_MAX).decode(errors="replace"))

    try:
        return fetch(url, os.environ.get("AWS_DEFAULT_REGION") or DEFAULT_REGION)
    except HTTPError as error:
        with error:
            region = error.headers.get("x-amz-bucket-region", "")
        if not is_safe_name(region):
            raise
    # Amazon serves a bucket only at the endpoint of its region.
    regional = url.replace(f"//{S3_SERVER}/", f"//s3.{region}.amazonaws.com/", 1)
    try:
        return fetch(regional, region)
    except HTTPError as error:
        error.close()
        raise


def signed_headers(url: str, region: str, now: datetime) -> dict[str, str]:
    """Return the headers that authenticate a GET request with the keys in the environment.

    The query of `url` must be canonical: sorted by name, and percent-encoded.
    """
    parts, timestamp = urlsplit(url), f"{now:%Y%m%dT%H%M%SZ}"
    empty_hash = hashlib.sha256().hexdigest()
    headers = {"host": parts.netloc, "x-amz-content-sha256": empty_hash, "x-amz-date": timestamp}
    if token := os.environ.get("AWS_SESSION_TOKEN"):
        headers["x-amz-security-token"] = token
    names, lines = ";".join(headers), [f"{name}:{value}" for name, value in headers.items()]
    request = "\n".join(["GET", parts.path, parts.query, *lines, "", names, empty_hash])
    scope = f"{timestamp[:8]}/{region}/s3/aws4_request"
    text = "\n".join([_ALGORITHM, timestamp, scope, hashlib.sha256(request.encode()).hexdigest()])
    signature = f"AWS4{os.environ.get('AWS_SECRET_ACCESS_KEY', '')}".encode()
    for part in (*scope.split("/"), text):
        signature = hmac.digest(signature, part.encode(), "sha256")
    credential = f"{os.environ.get('AWS_ACCESS_KEY_ID', '')}/{scope}"
    fields = f"Credential={credential}, SignedHeaders={names}, Signature={signature.hex()}"
    return headers | {"authorization": f"{_ALGORITHM} {fields}"}
