"""Finds a VM's consoles, and authenticates requests for them."""

from typing import Any


def locations(xenapi: Any, vm: str) -> dict[str, str]:
    records = (xenapi.console.get_record(console) for console in xenapi.VM.get_consoles(vm))
    return {record["protocol"]: record["location"] for record in records}


def cookie(session: str) -> str:
    return f"Cookie: session_id={session}\r\n"
