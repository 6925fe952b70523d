"""Records in `names.json` the names that users, scripts and monitoring systems depend on.

Many of these names are derived from Python names, so an ordinary rename would change them. Names
may be added freely; `python -m tests.golden.write` records them. To retire a name deliberately,
delete it from the file. If a release has the name, also list it in RETIRED (releases.py).
"""

import ast
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

import typer.main

from host_agent.config import AgentConfig
from host_agent.shell.ports.metrics import Metrics as AgentMetrics
from pool_master.config import MasterConfig
from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.classes import CLASSES
from pool_master.core.state.pool import TABLE_TYPES, Pool
from pool_master.core.state.savepoint import SCALARS
from pool_master.shell.metrics.prometheus import metrics_registry
from pool_master.shell.process.metrics import Metrics as MasterMetrics
from shared.protocol.requests.metrics import Consolidation, MetricRows
from shared.settings.definitions import SETTINGS
from shared.xenapi.errors import XenApiError
from tests.golden.sources import calls_of, product_sources, product_subclasses
from vmpool.cli.app import app_for
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.scenarios.actions import VERBS
from vmpool.simulator.scenarios.reader import STEP_KEYS
from vmpool.simulator.scenarios.scenario import PoolSpec

NAMES: Final = Path(__file__).parent / "names.json"
# A string literal such as "HA_HOST_FAILED". Those after `metavar=` are help texts.
CODE: Final = re.compile(r'"(?<!metavar=")([A-Z][A-Z0-9]+(?:_[A-Z0-9]+)+)"')


def current_names() -> dict[str, set[str]]:
    """Return the public names in the code, by category."""
    names: dict[str, Iterable[str]] = {
        "alert codes, environment variables and other constants": (
            code for source in product_sources().values() for code in CODE.findall(source)
        ),
        "commands and options": _command_line("vmpool", typer.main.get_command(app_for([]))),
        "configuration keys of the master": (x.name for x in fields(MasterConfig)),
        "configuration keys of the agent": (x.name for x in fields(AgentConfig)),
        "consolidation functions": Consolidation.__members__,
        "keys in --json output": _json_keys(),
        "metrics": _metrics(),
        "savepoint keys": (*SCALARS, *TABLE_TYPES),
        "scenario keys": (*STEP_KEYS, *(f"pool.{x.name}" for x in fields(PoolSpec))),
        "scenario verbs": VERBS,
        "settings": (f"{name}: {x.key}" for x in SETTINGS for name in x.classes),
        "simulator faults in --json output": (x.__name__ for x in product_subclasses(Fault)),
        "simulator situations in --json output": (x.name.lower() for x in Situation),
        "XenAPI error codes": (x.code for x in product_subclasses(XenApiError)),
        "XenAPI fields and methods": _xenapi_names(),
    }
    return {category: set(found) for category, found in names.items()}


def recorded_names() -> dict[str, list[str]]:
    """Return the contents of names.json."""
    names: dict[str, list[str]] = json.loads(NAMES.read_text(encoding="utf-8"))
    return names


def _command_line(path: str, command: Any) -> Iterator[str]:
    """Yield each command and option, including hidden aliases."""
    yield path
    for parameter in command.params:
        spellings = (*parameter.opts, *parameter.secondary_opts)
        yield from (f"{path} {option}" for option in spellings if option.startswith("-"))
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from _command_line(f"{path} {name}", subcommand)


def _json_keys() -> Iterator[str]:
    """Yield the literal keys in calls of `Terminal.print_json`. shapes.json covers printed classes."""
    for _, call in calls_of("print_json"):
        for node in ast.walk(call):
            if isinstance(node, ast.Dict):
                yield from (str(x.value) for x in node.keys if isinstance(x, ast.Constant))


def _metrics() -> Iterator[str]:
    measured = metrics_registry(Pool(), MetricRows())
    for registry in (MasterMetrics().registry, AgentMetrics().registry, measured):
        yield from (f"{metric.name} ({metric.type})" for metric in registry.collect())


def _xenapi_names() -> Iterator[str]:
    """Yield each field, method and parameter, except for the accessors that the fields imply."""
    for model in CLASSES:
        yield from (f"{model.name}.{field.name}" for field in model.fields)
        for method in model.methods:
            if method.request is not AccessorRequest:
                prefix = f"{model.name}.{method.name}"
                yield f"{prefix}()"
                yield from (f"{prefix}({x.name})" for x in method.parameters)
