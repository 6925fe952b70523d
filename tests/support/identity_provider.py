"""An OpenID Connect provider on loopback, which behaves as one of the usual products documents."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from joserfc import jwt
from joserfc.jwk import ECKey

_KEY: Final = ECKey.generate_key("P-256", {"kid": "one"})
_STANDARD_SCOPES: Final = ("openid", "profile", "email")


@dataclass(kw_only=True)
class IdentityProvider:
    """`claims` go into the ID token, and `scoped` too if the scope `groups` was granted.

    `listed` are the additional scopes in the metadata, and `allowed` those that the client has.
    """

    claims: dict[str, Any]
    scoped: dict[str, Any] = field(default_factory=dict)
    userinfo: dict[str, Any] = field(default_factory=dict)
    listed: tuple[str, ...] = ()
    allowed: tuple[str, ...] = ()
    token_error: str = ""
    issuer: str = ""
    _request: dict[str, str] = field(default_factory=dict)

    def authorize(self, url: str) -> dict[str, str]:
        """Return the query with which a browser comes back from the authorization URL."""
        self._request = request = dict(parse_qsl(urlsplit(url).query))
        is_valid = {*request["scope"].split()} <= {*_STANDARD_SCOPES, *self.allowed}
        return {"state": request["state"]} | (
            {"code": "c"} if is_valid else {"error": "invalid_scope"}
        )

    def respond(self, path: str, login: str, form: dict[str, str]) -> tuple[int, dict[str, Any]]:
        """Return the status and the body for a request with the Authorization header `login`."""
        if path == "/token":
            if error := self.token_error or (login and "client_id" in form and "two credentials"):
                return 401, {"error": "invalid_client", "error_description": error}
            claims = {"iss": self.issuer, "aud": "vmpool", "sub": "7", "exp": time.time() + 600}
            claims |= {"nonce": self._request["nonce"], **self.claims}
            claims |= self.scoped if "groups" in self._request["scope"] else {}
            token = jwt.encode({"alg": "ES256", "kid": "one"}, claims, _KEY)
            return 200, {"id_token": token, "access_token": "access"}
        if path == "/userinfo":
            return (200, {"sub": "7", **self.userinfo}) if login == "Bearer access" else (401, {})
        if path == "/keys":
            return 200, {"keys": [_KEY.as_dict(private=False)]}
        return 200, {
            "issuer": self.issuer,
            "authorization_endpoint": f"{self.issuer}/authorize?policy=staff",
            "token_endpoint": f"{self.issuer}/token",
            "userinfo_endpoint": f"{self.issuer}/userinfo",
            "jwks_uri": f"{self.issuer}/keys",
            "scopes_supported": [*_STANDARD_SCOPES, *self.listed],
        }

    @contextmanager
    def running(self) -> Iterator[None]:
        """Serve the endpoints, and set `issuer`."""
        respond = self.respond

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                form = parse_qsl(self.rfile.read(int(self.headers["Content-Length"] or 0)).decode())
                status, body = respond(self.path, self.headers["Authorization"], dict(form))
                self.send_response_only(status)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            def do_POST(self) -> None:
                self.do_GET()

        with HTTPServer(("127.0.0.1", 0), Handler) as server:
            self.issuer = f"http://127.0.0.1:{server.server_port}"
            Thread(target=server.serve_forever, args=(0.01,)).start()
            try:
                yield
            finally:
                server.shutdown()
