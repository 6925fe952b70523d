"""Asks the machines of masters for a token by which one more may join: only what keeps them in the pool lets others in.

A master proves that it is one by the key with which it also logs in to NATS.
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

# Where vmpool-machine answers other machines.
PORT: Final = 7464
JOINING_PATH: Final = "/joining"
SIGNATURE: Final = "X-Signature"
_API_PORT: Final = re.compile(r":\d+$")


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinTokens:
    """`seed_file` has this master's key; "" if it has none."""

    seed_file: str = ""
    trusted: ssl.SSLContext | None = None

    async def new(self, masters: Iterable[str], creator: str = "") -> str:
        """Return a token that one of the masters' machines makes; each is named by its address with the API's port.

        `creator` describes the user with whom the token is revoked (api/join_token_creators.py). It
        follows the host's name in the body, on a line of its own. Version 0.1.0 ignores the body.

        Raises:
            OperationNotAllowed: none does.
        """
        if self.seed_file:
            seed = await asyncio.to_thread(Path(self.seed_file).read_text)
            key = Nkey.from_seed(seed.strip())
            for address in masters:
                host = _API_PORT.sub("", address)
                body = f"{host}\n{creator}".encode()
                signed = {SIGNATURE: key.sign(body).decode()}
                url = f"https://{host}:{PORT}{JOINING_PATH}"
                with suppress(OSError):
                    made = await asyncio.to_thread(post, url, body, signed, self.trusted)
                    return made.decode()
        raise OperationNotAllowed(
            "no machine of a master makes one: it takes vmpool-machine there, as `vmpool pool init` sets it up"
        )
