"""Requests join tokens from the machine service on the masters' machines.

Only the machine service manages membership, so only it can admit a new machine. The master
authenticates by signing the request with the key that it also uses to log in to NATS.
"""

import asyncio
import re
import ssl
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pool_master.shell.http.post import post
from shared.messaging.nkeys import Nkey
from shared.xenapi.errors import OperationNotAllowed

# The port on which vmpool-machine serves other machines.
PORT: Final = 7464
JOINING_PATH: Final = "/joining"
SIGNATURE_HEADER: Final = "X-Signature"
_API_PORT: Final = re.compile(r":\d+$")


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinTokens:
    """A client that requests join tokens from the machine service.

    `seed_file` is the path of the master's NATS key, or "" if it has none. `tls_context` verifies
    the machine service's certificate.
    """

    seed_file: str = ""
    tls_context: ssl.SSLContext | None = None

    async def create(self, masters: Iterable[str], creator: str = "") -> str:
        """Ask the masters' machines in turn for a join token, and return the first one issued.

        Args:
            masters: the masters' API addresses, whose ports are ignored.
            creator: describes the user whose revocation also revokes the token
                (api/join_token_creators.py). It follows the host name in the body, on its own line.

        Raises:
            OperationNotAllowed: no machine has issued a token, or `seed_file` is "".
        """
        if self.seed_file:
            seed = await asyncio.to_thread(Path(self.seed_file).read_text)
            key = Nkey.from_seed(seed.strip())
            tls = self.tls_context or await asyncio.to_thread(ssl.create_default_context)
            for address in masters:
                host = _API_PORT.sub("", address)
                body = f"{host}\n{creator}".encode()
                headers = {SIGNATURE_HEADER: key.sign(body).decode()}
                url = f"https://{host}:{PORT}{JOINING_PATH}"
                with suppress(OSError):
                    token = await asyncio.to_thread(post, url, body, headers, pool_tls=tls)
                    return token.decode()
        raise OperationNotAllowed(
            "no master's machine issued a join token: this requires vmpool-machine, which "
            "`vmpool pool init` sets up"
        )
