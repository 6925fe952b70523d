"""The files and the TLS settings of a pool's only master, on the loopback address."""

import ssl
from pathlib import Path

from tests.support.service_keys import signed_keys
from vmpool.machine.config.machine_files import (
    CERTIFICATE,
    KEY,
    Identity,
    machine_files,
)
from vmpool.machine.config.plan import (
    Machine,
    Plan,
    admit,
    new_plan,
)

LOOPBACK = "127.0.0.1"


def a_master(root: Path) -> tuple[Identity, Machine, Plan, ssl.SSLContext]:
    """The only machine of a pool, with its files below `root`, and what its server needs for TLS."""
    identity = Identity.new()
    master = Machine(
        name="n1",
        address=LOOPBACK,
        host_key=identity.host.public,
        master_key=identity.master.public,
    )
    plan = admit(new_plan("lab", 1), master)
    for path, content in machine_files(
        plan, master, identity, signed_keys(plan, master, identity)
    ).items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(content)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(root / CERTIFICATE, root / KEY)
    return identity, master, plan, tls
