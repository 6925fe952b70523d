"""Serves the web UI at /ui/, from the files that `make page` builds from ui/src.

The files are loaded at startup and looked up by name, so a request's path never reaches the file
system. The web UI is an ordinary XenAPI client, and the server keeps no state for it.
"""

import gzip
import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from pool_master.shell.http.addresses import netloc_of
from pool_master.shell.server.documentation import Documentation

UI_PATH: Final = "/ui/"
UI_DIRECTORY: Final = Path(__file__).parents[2] / "ui"
_INDEX: Final = "index.html"
_CONTENT_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".woff2": "font/woff2",
    ".txt": "text/plain; charset=utf-8",
}
# The content security policy allows scripts, styles and fonts only from this server, and
# connections only to the pool's masters. No other site may embed the web UI in a frame.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "font-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "connect-src 'self'"
)
_HEADERS: Final = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Vary": "Accept-Encoding",
}
# Files with a content hash in their name are cached forever. Browsers revalidate all other files on
# each use, and get 304 if they are unchanged. Users therefore never see an outdated web UI after an
# update.
_HASHED_NAME: Final = re.compile(r"-[0-9A-Z]{8}\.(js|woff2)")
_CACHE_FOREVER: Final = "max-age=31536000, immutable"
_CACHE_REVALIDATE: Final = "no-cache"


@dataclass(frozen=True, slots=True)
class _File:
    """One file of the web UI, in memory. `caching` is its Cache-Control header."""

    content: bytes
    compressed: bytes
    content_type: str
    etag: str
    caching: str


Masters = Callable[[], Sequence[str]]


def web_ui_routes(masters: Masters) -> list[Route]:
    """Load the web UI's files, and return the routes that serve them and the documentation.

    `masters` returns the addresses to which the content security policy lets the web UI connect.
    """
    files = {
        path.name: _load_file(path)
        for path in UI_DIRECTORY.iterdir()
        if path.suffix in _CONTENT_TYPES
    }

    async def serve(request: Request) -> Response:
        file = files.get(request.path_params["name"] or _INDEX)
        return _file_response(file, request, masters()) if file else Response(status_code=404)

    documentation = Documentation()

    async def serve_documentation(request: Request) -> Response:
        found = await documentation.get(request.path_params["name"])
        if found is None:
            return Response(status_code=404)
        headers = {**_HEADERS, "Content-Security-Policy": _POLICY, "Content-Type": found[1]}
        return Response(found[0], headers=headers)

    async def redirect(_request: Request) -> Response:
        return RedirectResponse(UI_PATH)

    return [
        Route(UI_PATH + "docs/{name:path}", serve_documentation, methods=["GET"]),
        Route(UI_PATH + "{name:path}", serve, methods=["GET"]),
        Route(UI_PATH.rstrip("/"), redirect, methods=["GET"]),
    ]


def _load_file(path: Path) -> _File:
    content = path.read_bytes()
    return _File(
        content=content,
        compressed=gzip.compress(content, mtime=0),
        content_type=_CONTENT_TYPES[path.suffix],
        etag=hashlib.sha256(content).hexdigest()[:32],
        caching=_CACHE_FOREVER if _HASHED_NAME.search(path.name) else _CACHE_REVALIDATE,
    )


def _file_response(file: _File, request: Request, masters: Sequence[str]) -> Response:
    """Return the file, compressed if the client accepts gzip, or 304 if its ETag matches."""
    is_compressed = "gzip" in request.headers.get("accept-encoding", "")
    etag = f'"{file.etag}{"-gzip" if is_compressed else ""}"'
    policy = _content_security_policy(request, masters)
    headers = {
        **_HEADERS,
        "Cache-Control": file.caching,
        "ETag": etag,
        "Content-Security-Policy": policy,
    }
    if request.headers.get("if-none-match") == etag:
        return Response(status_code=304, headers=headers)
    headers["Content-Type"] = file.content_type
    if is_compressed:
        headers["Content-Encoding"] = "gzip"
    return Response(file.compressed if is_compressed else file.content, headers=headers)


def _content_security_policy(request: Request, masters: Sequence[str]) -> str:
    """Return a policy that permits all masters, so that the web UI can follow a new leader."""
    scheme, port = request.url.scheme, request.url.port
    netlocs = [netloc_of(address, port) for address in masters]
    schemes = (scheme, scheme.replace("http", "ws"))
    return " ".join([_POLICY, *(f"{each}://{netloc}" for netloc in netlocs for each in schemes)])
