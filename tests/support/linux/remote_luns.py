"""Lets the test process call the `MachineLuns` of a `LinuxMachine`.

On the machine, this module runs as a server. It decodes one call from each connection.
"""

import asyncio
import inspect
import os
import pickle
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from host_agent.shell.luns import machine_luns
from host_agent.shell.luns.machine_luns import MachineLuns
from host_agent.shell.ports.luns import KeyNotRegistered
from shared.xenapi.errors import ReportedError, XenApiError

_PORT: Final = 2324
_PROBE_TIMEOUT_S: Final = 600.0
_PID_FILE: Final = "/run/remote-luns.pid"


def start_script(address: str) -> str:
    """Return a script that starts or replaces the server, and waits until it listens."""
    return f"""\
[ ! -e {_PID_FILE} ] || kill -9 $(cat {_PID_FILE})
cd {Path(__file__).parents[3]}
PATH=/run/wrappers:$PATH setsid {sys.executable} -m {__name__} {address} >>/run/remote-luns.log 2>&1 &
echo $! >{_PID_FILE}
until grep -q "listening $!" /run/remote-luns.log; do kill -0 $!; sleep 0.2; done
"""


class RemoteLuns:
    """A `Luns` that forwards each call to the server at `address`."""

    def __init__(self, address: str) -> None:
        self._address = address

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if inspect.iscoroutinefunction(getattr(MachineLuns, name)):
            return lambda *arguments: asyncio.to_thread(self._call, name, arguments)
        return lambda *arguments: self._call(name, arguments)

    def _call(self, name: str, arguments: tuple[Any, ...]) -> Any:
        with socket.create_connection((self._address, _PORT)) as connection:
            connection.sendall(pickle.dumps((name, arguments)))
            connection.shutdown(socket.SHUT_WR)
            with connection.makefile("rb") as response:
                result, error_type, description = pickle.load(response)
        if error_type == KeyNotRegistered.__name__:
            raise KeyNotRegistered("")
        if error_type:
            raise ReportedError(*description)
        return result


async def _serve(address: str) -> None:
    # These machines need minutes for a probe while other tests use the CPUs.
    vars(machine_luns)["_PROBE_WORK_TIMEOUT_S"] = _PROBE_TIMEOUT_S
    luns = MachineLuns()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        name, arguments = pickle.loads(await reader.read())
        try:
            result = getattr(luns, name)(*arguments)
            writer.write(
                pickle.dumps((await result if inspect.isawaitable(result) else result, "", []))
            )
        except XenApiError as error:
            writer.write(pickle.dumps((None, type(error).__name__, error.description)))
        finally:
            writer.close()

    async with await asyncio.start_server(answer, address, _PORT) as server:
        sys.stderr.write(f"listening {os.getpid()}\n")
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1]))
