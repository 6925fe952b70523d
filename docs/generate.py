"""Generates the reference pages and example configurations from the code (`poe docs`).

The facts come from the API's data model, the configuration classes, the settings, the metrics and
the catalog of alerts.
The output is deterministic, and the page of a removed class is deleted. tests/test_docs.py fails if
a generated file is out of date.
"""

import inspect
import json
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from prometheus_client import CollectorRegistry

import host_agent.config
import pool_master.config
from deploy.release_check.page import PAGE, render
from deploy.release_check.record import Record
from deploy.release_check.suites import GATE
from docs.docstrings import LIST_MARKER, markdown_blocks, method_blocks
from docs.errors import COMMON_ERRORS, errors_of, format_errors_file
from docs.event_schemas import Schema, describe_type, event_schema
from docs.operations import operation_parts
from docs.python_types import python_types
from docs.typescript import typescript_files
from docs.xe_catalog import xe_catalog
from host_agent.config import AgentConfig
from host_agent.shell.ports.metrics import Metrics as AgentMetrics
from pool_master.config import MasterConfig
from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.classes import CLASSES
from pool_master.core.api.empty_classes import EMPTY_CLASSES
from pool_master.core.api.missing import MISSING
from pool_master.core.api.vm_effects import EFFECTS
from pool_master.core.leases.authority import PROMISE_S
from pool_master.core.leases.lease import FENCE_S_MIN, LeaseTimes
from pool_master.core.log.events import EVENT_TYPES
from pool_master.core.rules.allowed.vm_operations import (
    ADVERTISED,
    ALLOWED_ON_SNAPSHOT,
    ALLOWED_ON_TEMPLATE,
    ALLOWED_POWER_STATES,
)
from pool_master.core.schema.datamodel import (
    MANDATORY,
    ApiMethod,
    ClassModel,
    Field,
    Parameter,
    WireType,
)
from pool_master.core.state.pool import Pool
from pool_master.shell.audit.categories import category_of, outcome_of
from pool_master.shell.metrics.prometheus import metrics_registry
from pool_master.shell.process.metrics import Metrics as MasterMetrics
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType, Kind, Link
from shared.protocol.requests.metrics import MetricRows
from shared.settings.definitions import SETTINGS, settings_of
from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT, TIMEOUT_S_MAX, TIMEOUT_S_MIN
from shared.xenapi import errors as xenapi_errors
from shared.xenapi.enums import PowerState
from tests import coverage_table
from vmpool.machine.config.nats_config import ServerSettings, nats_config

ROOT: Final = Path(__file__).parents[1]
API: Final = Path("docs/api")
CLIENTS: Final = Path("docs/reference/clients.md")
ALERTS: Final = Path("docs/reference/alerts.md")
FIELD_HEADER: Final = ("field", "type", "qualifier", "default", "description")
ACCESSOR_HEADER: Final = ("method", "parameters", "returns", "role", "errors")
NATS_URLS: Final = [f"nats://nats{number}:4222" for number in (1, 2, 3)]
# The values that the example configurations set. All other keys show their defaults. The hosts and
# users match deploy/nats/nats.conf.
MASTER_EXAMPLE: Final = {
    "pool": "vmpool",
    "name": "master1",
    "nats_urls": NATS_URLS,
    "nats_replicas": 3,
    "nats_user": "master",
    "listen": "0.0.0.0:443",
    "address": "192.0.2.11",
    "password_file": "/etc/vmpool/password",
}
AGENT_EXAMPLE: Final = {
    "pool": "vmpool",
    "nats_urls": NATS_URLS,
    "nats_user": "host1",
    "host_uuid": "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70",
    "address": "192.0.2.21",
}
TIMEOUTS_S: Final = (TIMEOUT_S_MIN, 30, TIMEOUT_S_DEFAULT, 120, TIMEOUT_S_MAX)
TIMES_HEADER: Final = (
    "HA timeout",
    "host self-fences after",
    "host is declared dead after",
    "if the leader fails too (three masters)",
    "if the leader fails too (fewer masters)",
)
EMPTY: Final = {name: doc for name, doc, _ in EMPTY_CLASSES}
GENERATED: Final = "<!-- Written by `poe docs` from the code: change it there. -->"
FROM_HERE: Final = "<!-- From here on written by `poe docs` from the code: change it there. -->"
BY_HAND: Final = "<!-- From here on written by hand. -->"
LINE_WIDTH: Final = 100
# Do not wrap inside a link or a code span, or before a word that would start a Markdown block.
UNBREAKABLE: Final = re.compile(r"\[[^\]]*\]\([^)]*\)|`[^`]*`| (?:[-+*>#]|\d+[.)] )")


def pages() -> dict[Path, str]:
    """Return the content of every generated file, by its path relative to the project."""
    files = {
        API / f"{model.name}.md": _class_page(model) for model in CLASSES if model.name not in EMPTY
    }
    files[API / "README.md"] = _index_page()
    files[API / "vm-fields.md"] = _effects_page()
    files[API / "errors.md"] = _errors_page()
    files[API / "coverage.md"] = _coverage_page()
    files[CLIENTS] = _clients_page()
    files[ALERTS] = _alerts_page()
    files[Path("ui/src/alerts/catalog.ts")] = _alert_constants()
    files |= typescript_files()
    files[Path("docs/errors.txt")] = format_errors_file()
    files[Path("docs/reference/configuration.md")] = _configuration_page()
    files[Path("docs/reference/settings.md")] = _settings_page()
    files[Path("ui/src/pool/declared.json")] = _declared_settings()
    files[Path("docs/reference/metrics.md")] = _metrics_page()
    files[Path("docs/reference/operations.md")] = _page("Supported operations", *operation_parts())
    files[PAGE] = render(Record.read(ROOT / GATE.record), GATE)
    schema = event_schema()
    files[Path("docs/reference/event.schema.json")] = f"{json.dumps(schema, indent=1)}\n"
    files[Path("docs/reference/event-types.md")] = _event_types_page(schema["$defs"])
    files[Path("deploy/config/master.toml")] = _example(
        MasterConfig, pool_master.config.ENVIRONMENT_PREFIX, MASTER_EXAMPLE
    )
    files[Path("deploy/config/agent.toml")] = _example(
        AgentConfig, host_agent.config.ENVIRONMENT_PREFIX, AGENT_EXAMPLE
    )
    files[Path("deploy/nats/nats.conf")] = _nats_example()
    return files | python_types() | xe_catalog()


def main() -> None:
    """Write all generated files, and delete the pages of removed classes."""
    current = pages()
    for path, text in current.items():
        (ROOT / path).parent.mkdir(exist_ok=True)
        (ROOT / path).write_text(text, encoding="utf-8")
    for path in stale_pages():
        path.unlink()


def _nats_example() -> str:
    head = """\
# Example configuration for one of the three nats-servers of a pool named vmpool. It requires
# nats-server 2.15 or newer. All three servers use the same file, except for `server_name`. Their
# host names are nats1 to nats3.
#
# Passwords are read from environment variables such as MASTER_PASSWORD. Start each password with a
# letter, because nats-server parses a value of only digits as a number, and rejects it. The
# password between the servers (`choose-one`) is in this file, because URLs cannot use variables.
"""
    servers = [f"nats{number}" for number in (1, 2, 3)]
    users = ("master", "host1", "consumer1")
    logins = {user: [f"${user.upper()}_PASSWORD"] for user in users} | {"server": ["choose-one"]}
    hosts = {"host1": str(AGENT_EXAMPLE["host_uuid"])}
    settings = ServerSettings(name="nats1")
    return head + nats_config("vmpool", settings, servers, hosts, logins, consumers=["consumer1"])


def stale_pages() -> list[Path]:
    """Return the pages in docs/api that are no longer generated."""
    current = pages()
    return [
        path for path in sorted((ROOT / API).glob("*.md")) if path.relative_to(ROOT) not in current
    ]


# --- events


def _event_types_page(definitions: dict[str, Schema]) -> str:
    events = {name: each for name, each in definitions.items() if name in EVENT_TYPES}
    return _page(
        "Event types",
        "Every [published event](event-stream.md) has the [same fields](audit-log-fields.md). Its "
        "field `detail` is a JSON text, whose content depends on `type` and is listed here. A field "
        "that has its default value is omitted. References to objects are strings that begin with "
        "`OpaqueRef:`. Later versions may add types and fields, so ignore those that you do not know.",
        "[event.schema.json](event.schema.json) is the JSON Schema of a message. Its `$defs` have "
        "the schema of `detail` for each type:",
        "```python\njsonschema.validate(message, schema)\n"
        'detail = {"$defs": schema["$defs"], "$ref": f"#/$defs/{message[\'type\']}"}\n'
        'jsonschema.validate(json.loads(message["detail"]), detail)\n```',
        "Each type is shown with its usual category. Operations that disclose data have the "
        "category `data-access`, and the end of a task has that of its request.",
        "## Events",
        *(part for name, each in events.items() for part in _definition_section(name, each)),
        "## Nested types",
        *(
            part
            for name, each in definitions.items()
            if name not in events
            for part in _definition_section(name, each)
        ),
    )


def _definition_section(name: str, definition: Schema) -> Iterator[str]:
    yield f"### {name}"
    if definition["description"]:
        yield definition["description"]
    if name in EVENT_TYPES:
        yield f"Category `{category_of(name)}`, outcome `{outcome_of(name)}`."
    if "enum" in definition:
        yield f"Values: {describe_type(definition)}."
    rows = []
    for key, field in definition.get("properties", {}).items():
        default = f"`{json.dumps(field['default'])}`" if "default" in field else "empty"
        default = "required" if key in definition.get("required", ()) else default
        rows.append((f"`{key}`", describe_type(field), default, field.get("description", "")))
    if rows:
        yield _table(("field", "type", "default", "description"), rows)


# --- the API


def _index_page() -> str:
    rows = [
        (f"[{model.name}]({model.name}.md)", _summary(model), str(len(model.methods)))
        for model in CLASSES
        if model.name not in EMPTY
    ]
    return _page(
        "API reference",
        "vmpool implements the following XenAPI classes, over XML-RPC at `/` and JSON-RPC at "
        "`/jsonrpc`. Every method takes the session reference as its first parameter, except "
        "`session.login_with_password` and the `system` methods. If a method has an asynchronous "
        "form, `Async.CLASS.METHOD` takes the same parameters and returns a task.",
        f"Every method can fail with {_codes(COMMON_ERRORS)}. The other errors are listed for "
        "each method.",
        _table(("class", "description", "methods"), rows),
        "See also the [protocol and the differences from XenServer](../reference/xenapi.md), "
        "[errors](errors.md), [VM field effects](vm-fields.md) and "
        "[API test coverage](coverage.md).",
        "## Classes without objects",
        "XenServer clients also query these classes. The queries succeed, but a pool has no such "
        "objects.",
        _table(("class", "description"), [(f"`{name}`", doc) for name, doc in EMPTY.items()]),
    )


def _summary(model: ClassModel) -> str:
    return markdown_blocks(model.doc)[0].rstrip(".")


def _errors_page() -> str:
    """Return the page of errors, whose docstrings begin with "CODE [parameters]: meaning"."""
    rows = set()
    for _, error in inspect.getmembers(xenapi_errors, inspect.isclass):
        if issubclass(error, xenapi_errors.XenApiError):
            summary = markdown_blocks(error.__doc__ or "")[0]
            if found := re.fullmatch(r"([A-Z_]+ \[.*?\])[:,.]? ?(.*?)\.?", summary):
                rows.add((f"`{found[1]}`", found[2]))
    return _page(
        "API errors",
        "A failure consists of a code and its parameters. Each method in the "
        "[API reference](README.md) lists its codes.",
        _table(("code and parameters", "meaning"), sorted(rows)),
    )


def _vm_operations_section() -> list[str]:
    lists = (ADVERTISED, ALLOWED_ON_TEMPLATE, ALLOWED_ON_SNAPSHOT)
    rows = []
    for operation, states in ALLOWED_POWER_STATES.items():
        marks = (*(x in states for x in PowerState), *(operation in x for x in lists))
        rows.append((f"`{operation}`", *("x" if mark else "" for mark in marks)))
    return [
        "## Operations",
        "The table shows the power states in which each operation is allowed, and whether it is "
        "allowed on templates and snapshots. A snapshot can also be cloned and copied while it is "
        "Suspended. `export` and `metadata_export` are performed "
        "[over HTTP](../reference/http-transfers.md). The table includes operations that vmpool "
        "does not implement, because `assert_operation_valid` accepts their names.",
        "`allowed_operations` lists the advertised operations that currently pass "
        "[`VM.assert_operation_valid`](VM.md#assert_operation_valid), in XenAPI's order. It depends "
        "only on the VM and on whether its host is available. An allowed start can therefore still "
        "fail to find a host.",
        _table(("operation", *PowerState, "advertised", "templates", "snapshots"), rows),
    ]


def _effects_page() -> str:
    rows = [(f"`{name}`", effect.kvm or "none", effect.note) for name, effect in EFFECTS.items()]
    return _page(
        "VM field effects",
        "The table shows how each field of a VM affects a QEMU guest. "
        "A field without an effect is only stored, or is used by the pool itself.",
        _table(("field", "effect on a KVM guest", "notes"), rows),
    )


def _coverage_page() -> str:
    parts = [
        "The tables list the fields and methods of XenAPI's original VM class, and the tests "
        "that cover them. If there is no test, the reason follows a dash.",
    ]
    for title, table in (("Fields", coverage_table.FIELDS), ("Methods", coverage_table.METHODS)):
        rows = [(f"`{name}`", *cells) for name, cells in table.items()]
        parts += [f"## {title}", _table((title[:-1].lower(), *coverage_table.COLUMNS), rows)]
    missing = [(_codes(each.methods()), each.why) for each in MISSING]
    parts += [
        "## Missing methods",
        "vmpool does not implement these XenServer methods. Classes without objects are not "
        "listed. For alternatives, see the [client reference](../reference/clients.md).",
        _table(("method", "reason"), missing),
    ]
    return _page("API test coverage", *parts)


def _clients_page() -> str:
    """Return the hand-written clients page, with its table of missing methods regenerated."""
    written, _, _ = (ROOT / CLIENTS).read_text(encoding="utf-8").partition(FROM_HERE)
    rows = [(_codes(each.methods()), each.instead) for each in MISSING if each.instead]
    return f"{written}{FROM_HERE}\n\n{_table(('missing method', 'alternative'), rows)}\n"


def _class_page(model: ClassModel) -> str:
    parts = [f"{_summary(model)}.", *markdown_blocks(model.doc)[1:]]
    if model.name == "VM":
        parts += _vm_operations_section()
    if model.fields:
        parts += ["## Fields", _table(FIELD_HEADER, [_field_row(field) for field in model.fields])]
    own = [method for method in model.methods if method.request is not AccessorRequest]
    accessors = [method for method in model.methods if method.request is AccessorRequest]
    shown = [method for method in own if not method.is_hidden]
    if shown:
        parts.append("## Methods")
        parts += [part for x in shown for part in _method_section(f"{model.name}.{x.name}", x)]
    if accessors:
        rows = [
            (
                f"`{m.name}`",
                _signature(m.parameters),
                f"`{_type(m.returns)}`",
                _roles(m),
                _codes(errors_of(f"{model.name}.{m.name}")),
            )
            for m in accessors
        ]
        parts += ["## Accessors", _table(ACCESSOR_HEADER, rows)]
    return _page(model.name, *parts)


def _roles(method: ApiMethod) -> str:
    """Return the role that a method requires, and the roles for individual map keys."""
    keys = (f"{role} for `{key}`" for key, role in method.key_roles.items())
    return ", ".join((method.role.value, *keys))


def _field_row(field: Field) -> tuple[str, ...]:
    qualifier = f"{field.qualifier}, deprecated" if field.is_deprecated else field.qualifier.value
    doc = f"{field.doc}; range: {field.range}" if field.range else field.doc
    doc += "".join(f"; `{key}`: {rule.takes}" for key, rule in (field.keys or {}).items())
    default = "computed" if field.derive and not field.path else _value(field.default)
    return (f"`{field.name}`", f"`{_type(field.type)}`", qualifier, default, doc)


def _method_section(full_name: str, declaration: ApiMethod) -> list[str]:
    facts = [
        f"- parameters: {_signature(declaration.parameters) or 'none'}",
        f"- returns: `{_type(declaration.returns)}`",
        f"- role: {declaration.role}",
        f"- asynchronous form: {'yes' if declaration.has_async else 'no'}",
    ]
    if declaration.operation is not None:
        facts.append(f"- operation: `{declaration.operation}`")
    if declaration.waits:
        facts.append("- waits for a conflicting operation to finish")
    if errors := errors_of(full_name):
        facts.append(f"- errors: {_codes(errors)}")
    summary, *details = method_blocks(declaration)
    return [f"### {declaration.name}", summary, "\n".join(facts), *details]


def _codes(errors: Sequence[str]) -> str:
    return ", ".join(f"`{code}`" for code in errors)


def _signature(parameters: tuple[Parameter, ...]) -> str:
    return ", ".join(_parameter(parameter) for parameter in parameters)


def _parameter(parameter: Parameter) -> str:
    text = f"`{parameter.name}`: `{_type(parameter.type)}`"
    if parameter.range:
        text += f" ({parameter.range})"
    return text if parameter.default is MANDATORY else f"{text} = {_value(parameter.default)}"


def _type(wire_type: WireType) -> str:
    return str(wire_type).strip()  # A reference to an unimplemented class is just "ref".


def _value(value: Any) -> str:
    if value is MANDATORY:
        return ""
    return f"`{json.dumps(_plain(value))}`"


def _plain(value: Any) -> Any:
    match value:
        case StrEnum():
            return value.value
        case datetime():
            return value.isoformat()
        case Mapping():
            return {_plain(key): _plain(item) for key, item in value.items()}
        case tuple() | list():
            return [_plain(item) for item in value]
        case _:
            return value


# --- the alerts


def _alerts_page() -> str:
    """Return the page about alerts, with the catalog between its hand-written parts regenerated."""
    head, _, rest = (ROOT / ALERTS).read_text(encoding="utf-8").partition(FROM_HERE)
    sections = (
        f"## {topic.title}\n\n"
        + _wrap_markdown("\n".join(map(_alert_item, _problems_first(topic.types))))
        for topic in catalog.TOPICS
    )
    return "\n\n".join([head + FROM_HERE, *sections, rest[rest.index(BY_HAND) :]])


def _problems_first(types: Sequence[AlertType]) -> list[AlertType]:
    return sorted(types, key=lambda each: each.kind is Kind.INFORMATION)


def _alert_item(alert: AlertType) -> str:
    endings = [f"by `{each}`" for each in alert.resolved_by]
    endings += [f"when {alert.until}"] if alert.until else []
    ending = {
        Kind.CONDITION: f"Resolved {', or '.join(endings)}.",
        Kind.NOTICE: "Active until dismissed.",
        Kind.INFORMATION: "",
    }[alert.kind]
    kind = ", informational" if alert.kind is Kind.INFORMATION else ""
    text = " ".join(filter(None, (alert.description, alert.remedy, ending)))
    return f"- `{alert}` (priority {alert.priority}{kind}): {text}"


def _alert_constants() -> str:
    """Return the names and the links of the alerts as a TypeScript module for the web UI."""
    types = catalog.ALERT_TYPES.values()
    lines = [
        "// Written by `poe docs` from shared/alerts: change it there.\n",
        *(f'export const {x} = "{x}";' for x in types),
        "\nexport type Link =",
        "\n".join(f'  | "{link}"' for link in Link) + ";",
        "\n/** The link or button beside each alert. The default leads to the alert's object. */",
        "export const LINKS: Partial<Record<string, Link>> = {",
        *(f'  {x}: "{x.link}",' for x in types if x.link is not Link.OBJECT),
        "};",
    ]
    return "\n".join(lines) + "\n"


# --- the configuration


def _configuration_page() -> str:
    times = LeaseTimes()
    return _page(
        "Configuration",
        "These are the keys of the TOML file that `--config` specifies. Environment variables "
        "take precedence over the file. A variable's name is the prefix followed by the key in "
        "upper case, and lists are separated by commas. If a key is unknown or invalid, the "
        "service exits with a one-line error that names the key. There are commented examples in "
        "[master.toml](../../deploy/config/master.toml) and "
        "[agent.toml](../../deploy/config/agent.toml).",
        "## vmpool-master",
        f"Environment variable prefix: `{pool_master.config.ENVIRONMENT_PREFIX}`.",
        _table(("key", "default", "description"), _settings(MasterConfig)),
        "### Times",
        "The [HA timeout](../explanation/high-availability.md), a pool setting, determines how "
        "long the pool waits for an unresponsive host. The times above rarely need to change. "
        "`heartbeat_s` must have the same value on agents and masters. `authority_s` must be at "
        f"least the duration of one lease, and `fence_s` at least {FENCE_S_MIN:g} s. The masters' "
        "values may differ while you change them, because a new leader uses its predecessor's "
        "times if those are longer.",
        "The table shows seconds after a host's last lease renewal, with the default "
        "configuration. Without high availability, a host is declared dead after "
        f"{times.dead_after_s():g} s and its guests keep running. The last two columns show when "
        "the host is declared dead if the leader fails together with it "
        "([witnesses](../design/leases-and-fencing.md#witnesses)).",
        _table(TIMES_HEADER, [_times_row(times, timeout_s) for timeout_s in TIMEOUTS_S]),
        "## vmpool-agent",
        f"Environment variable prefix: `{host_agent.config.ENVIRONMENT_PREFIX}`.",
        _table(("key", "default", "description"), _settings(AgentConfig)),
    )


def _settings_page() -> str:
    parts = [
        "`vmpool pool set` shows the pool's settings. `vmpool pool set KEY=VALUE` changes a "
        "setting, and `KEY=` restores its default. `vmpool vm set VM` and `vmpool network set "
        "NETWORK` work in the same way.",
        "For XenAPI clients, the settings are keys of `other_config`. The pool responds with "
        "`INVALID_VALUE` to an invalid value, and to a key that looks like a misspelled setting.",
    ]
    for class_name in dict.fromkeys(name for x in SETTINGS for name in x.classes):
        rows = [
            (f"`{x.key}`", x.values.takes_with_range, x.default_text, x.doc)
            for x in settings_of(class_name)
        ]
        if rows:
            parts += [f"## {class_name}", _table(("key", "values", "default", "description"), rows)]
    internal = [(f"`{x.key}`", ", ".join(x.classes), x.doc) for x in SETTINGS if x.is_internal]
    return _page(
        "Settings",
        *parts,
        "## Internal keys",
        "vmpool writes these keys itself, so do not change them. Except for `scope`, they "
        "require the role `pool-operator` or cannot be set at all.",
        _table(("key", "class", "description"), internal),
    )


def _declared_settings() -> str:
    """Return the pool's settings as JSON, for the settings form of the web UI."""
    declared = (
        {
            "key": x.key,
            "takes": x.values.takes,
            "choices": x.values.choices,
            "default": x.default_text,
            "meaning": x.doc.replace("`", ""),
        }
        for x in settings_of("pool")
    )
    return "[\n  " + ",\n  ".join(map(json.dumps, declared)) + "\n]\n"


def _times_row(times: LeaseTimes, timeout_s: int) -> tuple[str, ...]:
    """Return the row of the TIMES_HEADER table for one HA timeout."""
    grace_s = times.grace_s(timeout_s)
    dead_s, fences_s = times.dead_after_s(grace_s), times.lease_s + grace_s + times.fence_s / 3
    row = (timeout_s, fences_s, dead_s, PROMISE_S + dead_s, times.authority_s + dead_s)
    return tuple(f"{seconds:.0f}" for seconds in row)


def _metrics_page() -> str:
    return _page(
        "Metrics",
        "vmpool exports these metrics for Prometheus. Durations are histograms in seconds, with "
        "the suffixes `_bucket`, `_sum` and `_count`. For example, this query returns the 99th "
        "percentile of the API call duration, by class and method:",
        "```promql\nhistogram_quantile(0.99, sum by (le, class, method)"
        " (rate(vmpool_api_call_duration_seconds_bucket[5m])))\n```",
        "## vmpool-master",
        "Each master serves `GET /metrics` at its API address.",
        _table(("metric", "type", "description"), _metrics(MasterMetrics().registry)),
        "The leader also exports the latest metrics of all hosts and VMs, with their names and "
        "UUIDs as labels:",
        _table(("metric", "type", "description"), _metrics(metrics_registry(Pool(), MetricRows()))),
        "For a Grafana dashboard and alerting rules, see [Monitor hosts and "
        "VMs](../how-to/monitoring.md).",
        "## vmpool-agent",
        "Each agent serves `GET /metrics` on 127.0.0.1, if `metrics_port` is set in its "
        "[configuration](configuration.md).",
        _table(("metric", "type", "description"), _metrics(AgentMetrics().registry)),
    )


def _metrics(registry: CollectorRegistry) -> list[tuple[str, ...]]:
    suffixes = {"counter": "_total"}
    return [
        (f"`{metric.name}{suffixes.get(metric.type, '')}`", metric.type, metric.documentation)
        for metric in registry.collect()
    ]


def _settings(config: type) -> list[tuple[str, ...]]:
    return [
        (f"`{key.name}`", _value(key.default), key.metadata["meaning"]) for key in fields(config)
    ]


def _example(config: type, prefix: str, values: Mapping[str, object]) -> str:
    """Return an example TOML file that sets `values` and shows all other keys' defaults."""
    parts = [
        _toml_comment(
            "Example configuration with every key, generated by `poe docs`. Keys that are "
            "commented out show their defaults. Environment variables take precedence over this "
            f"file. Their names are {prefix} followed by the key in upper case."
        )
    ]
    for key in fields(config):
        is_set = key.name in values
        value = json.dumps(_plain(values[key.name] if is_set else key.default))
        line = f"{key.name} = {value}"
        parts.append(f"{_toml_comment(key.metadata['meaning'])}\n{line if is_set else f'# {line}'}")
    return "\n\n".join(parts) + "\n"


def _toml_comment(text: str) -> str:
    return _fill(text, "# ", "# ")


# --- Markdown


def _page(title: str, *parts: str) -> str:
    return "\n\n".join([GENERATED, f"# {title}", *map(_wrap_markdown, parts)]) + "\n"


def _wrap_markdown(text: str) -> str:
    """Wrap paragraphs and list items at LINE_WIDTH. Tables, headings and code are unchanged."""
    if text.startswith(("|", "```")):
        return text
    return "\n".join(
        line if line.startswith("#") else _fill(line, "", _item_indent(line))
        for line in text.split("\n")
    )


def _item_indent(line: str) -> str:
    marker = LIST_MARKER.match(line)
    return " " * marker.end() if marker else ""


def _fill(text: str, first_indent: str, indent: str) -> str:
    """Wrap one paragraph at LINE_WIDTH, without breaking any match of UNBREAKABLE."""
    protected = UNBREAKABLE.sub(lambda match: match[0].replace(" ", "\0"), text)
    return textwrap.fill(
        protected,
        LINE_WIDTH,
        initial_indent=first_indent,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    ).replace("\0", " ")


def _table(header: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    return "\n".join(_table_lines(header, rows))


def _table_lines(header: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> Iterator[str]:
    yield f"| {' | '.join(header)} |"
    yield f"|{'|'.join('---' for _ in header)}|"
    for row in rows:
        yield f"| {' | '.join(cell.replace('|', '&#124;') for cell in row)} |"


if __name__ == "__main__":
    main()
