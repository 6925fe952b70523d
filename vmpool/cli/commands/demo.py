"""`vmpool seed-demo`: fills an empty pool with example VMs and templates."""

from typing import Any, Final

import typer

from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.vm_record import vm_record

MIB: Final = 2**20
# name, memory in MiB, VCPUs, whether it is a template, description
DEMO: Final = (
    ("demo-small", 96, 1, True, "template: a minimal guest"),
    ("demo-large", 512, 2, True, "template: a larger guest"),
    ("demo-web-1", 96, 1, False, "one of two web servers"),
    ("demo-web-2", 96, 1, False, "the other web server"),
    ("demo-db", 256, 2, False, "the database of the web servers"),
)


def seed_demo(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """Create two example templates and three halted VMs, unless they already exist."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        seeded = create_demo_vms(client)
    if terminal.is_json:
        terminal.print_json(seeded)
        return
    for row in seeded:
        kind = "template" if row["is_a_template"] else "VM"
        terminal.print_text(
            f"{row['name_label']:<12} {kind:<9} {'created' if row['created'] else 'already exists'}"
        )


def create_demo_vms(client: PoolClient) -> list[dict[str, Any]]:
    """Create the example VMs and templates whose names are unused.

    Returns:
        A row for every example, with "name_label", "uuid", "is_a_template" and "created", which is
        false if a VM with the name already existed.
    """
    rows = []
    for name, memory, vcpus, is_template, description in DEMO:
        existing = client.call("VM.get_by_name_label", name)
        record = vm_record(
            name=name,
            memory=memory * MIB,
            vcpus=vcpus,
            base={"is_a_template": is_template, "tags": ["demo"]},
            name_description=description,
        )
        ref = existing[0] if existing else client.call("VM.create", record)
        uuid = client.call("VM.get_uuid", ref)
        rows.append(
            {
                "name_label": name,
                "uuid": uuid,
                "is_a_template": is_template,
                "created": not existing,
            }
        )
    return rows
