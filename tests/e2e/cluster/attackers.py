"""A read-only user who attacks a pool's HTTP routes."""

import base64
from collections.abc import Iterator
from typing import Any, Final

from shared.xenapi.refs import role_ref
from tests.support.keys import connection_to

PASSWORD: Final = "only looks on"
# The HTTP statuses of a request that is refused, not found or invalid.
REFUSED: Final = (400, 401, 403, 404, 405, 409, 411, 500)


def add_onlooker(xenapi: Any) -> None:
    """Add the user."""
    ref = xenapi.subject.create({"subject_identifier": "onlooker", "other_config": {}})
    xenapi.subject.set_password(ref, PASSWORD)
    xenapi.subject.add_to_roles(ref, role_ref("read-only"))


def paths(vm: str) -> Iterator[str]:
    """Return requests for contents of guests and files of the master, with their methods."""
    yield f"CONNECT /console?uuid={vm}"
    yield f"GET /export?uuid={vm}"
    yield "PUT /import"
    yield f"GET /export_raw_vdi?vdi={vm}"
    yield f"PUT /import_raw_vdi?vdi={vm}"
    for way_out in ("../", "%2e%2e/", "..%2f", "//", "....//", "..\\"):
        yield f"GET /ui/{way_out * 6}etc/passwd"
        yield f"GET /ui/{way_out * 2}config.py"


def asked(server: str, request: str) -> int:
    """Make a request as the user, and return the status of the answer."""
    method, _, path = request.partition(" ")
    login = base64.b64encode(f"onlooker:{PASSWORD}".encode()).decode()
    connection = connection_to(server, 60)
    try:
        body = b"x" if method == "PUT" else None
        connection.request(method, path, body, {"Authorization": f"Basic {login}"})
        return connection.getresponse().status
    finally:
        connection.close()
