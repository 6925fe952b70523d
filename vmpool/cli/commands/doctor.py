"""`vmpool doctor`: diagnoses this machine, or all hosts of the pool."""

from typing import Annotated

import typer

from vmpool.client.options import JsonFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.machine.system.privileges import as_root


def doctor(
    context: typer.Context,
    *,
    everywhere: Annotated[
        bool,
        typer.Option(
            "--all", help="Check all hosts of the pool through the API, instead of this machine."
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Check this machine for faults and security risks, and suggest fixes.

    Each finding is marked "ok", "warning" (a security risk) or "error" (a fault). The exit status
    is 1 if there is a fault.

    Requires root unless --all is given.
    """
    terminal = Terminal(is_json=as_json)
    found = _findings_by_host(context) if everywhere else {"": _local_findings()}
    if terminal.is_json:
        terminal.print_json(found if everywhere else found[""])
    else:
        for host, findings in found.items():
            if host:
                terminal.print_text(host)
            _print_findings(terminal, findings)
    if any(finding["level"] == "error" for findings in found.values() for finding in findings):
        raise typer.Exit(1)


def _local_findings() -> list[dict[str, str]]:
    from dataclasses import asdict

    from vmpool.machine.doctor.examination import examine

    with as_root():
        return [asdict(finding) for finding in examine()]


def _findings_by_host(context: typer.Context) -> dict[str, list[dict[str, str]]]:
    with pool_session(context) as client:
        found = client.call("pool.get_findings")
        return {client.call("host.get_name_label", host): found[host] for host in found}


def _print_findings(terminal: Terminal, findings: list[dict[str, str]]) -> None:
    from rich.text import Text

    styles = {"ok": "green", "warning": "yellow", "error": "red"}
    for finding in findings:
        level = finding["level"]
        line = Text.assemble((f"{level:<8}", styles[level]), finding["text"])
        terminal.out.print(line, soft_wrap=True)
        if finding["advice"]:
            terminal.out.print(Text(f"        → {finding['advice']}", style="dim"), soft_wrap=True)
