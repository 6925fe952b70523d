"""Controls the pool of virtual servers by hand: python -m tests.support.servers COMMAND

  up                     create, start or resume the pool, and install the checkout's code
  sync                   the same as up
  ssh MACHINE [SCRIPT]   log in to s1 or s2, or run a script there or on the master
  vmpool ARGUMENT...     run the checkout's vmpool command against the pool
  pause                  stop the servers' CPUs until the next up
  down                   end all processes; the next up starts from the checkpoint
  discard                end all processes, and delete the pool

VMPOOL_SERVERS_RELEASE selects the pool: trixie (the default) or bookworm. Requires root.
"""

import subprocess
import sys

from tests.support.servers.pool import ServerPool, chosen_release


def main(arguments: list[str]) -> int | str | None:
    """Run a command, and return the argument for `sys.exit`."""
    pool = ServerPool(chosen_release())
    servers = {server.name: server for server in pool.servers}
    match arguments:
        case ["up" | "sync"]:
            pool.up()
        case ["pause" | "down" | "discard" as action]:
            getattr(pool, action)()
        case ["ssh" | "vmpool", *_] if not pool.native.pid:
            return f"The pool of {pool.release} is not running. Start it with the command `up`."
        case ["ssh", "master", *script] if script:
            sys.stdout.write(pool.native.run(" ".join(script)))
        case ["ssh", name, *script] if name in servers:
            return subprocess.call([*servers[name].ssh(), *script])
        case ["vmpool", *rest]:
            return subprocess.call([*pool.cli(), *rest])
        case _:
            return __doc__
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
