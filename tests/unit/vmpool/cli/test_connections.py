"""Commands reach the pool only through `PoolClient`, which needs only one address.

See docs/design/access-control.md#certificates-and-forwarding.
"""

import re

from tests.source_files import ROOT

CONNECTING = re.compile(
    r"HTTPS?Connection\(|create_connection\(|open_connection\(|urlopen\(|locate_log\(|get_nbd_info"
)
# docs/how-to/connect-clients.md lists the machine commands.
MACHINE_COMMANDS = {
    *(f"cli/log/{name}" for name in ("export", "keys", "restore", "savepoint", "trust", "verify")),
    *("cli/commands/forecast", "cli/commands/ha_report", "cli/pool/backup", "client/log_location"),
    *("cli/pool/recovery", "cli/pool/recovery_key", "cli/up/pool"),
}
OTHER_SERVERS = {
    "importing/vmware/https",
    "cli/log/destinations",
    "cli/vm/login",
    "importing/snapshot_reader",
}
POOL_CLIENT = {"client/api_methods", "client/connections", "client/pool_client"}


def test_no_other_command_opens_a_connection_of_its_own() -> None:
    found = {
        str(file.relative_to(ROOT / "vmpool").with_suffix(""))
        for package in ("cli", "client", "backup", "validation", "importing")
        for file in (ROOT / "vmpool" / package).rglob("*.py")
        if CONNECTING.search(file.read_text()) and file.name != "api_catalog.py"
    }
    assert found == MACHINE_COMMANDS | OTHER_SERVERS | POOL_CLIENT
