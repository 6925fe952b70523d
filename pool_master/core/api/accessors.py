"""Generates the accessor methods of a class: getters, setters, get_record, get_all...

The qualifiers of the fields determine which accessors exist (docs/reference/xenapi.md#fields). Each accessor is
an ordinary `ApiMethod`, so the documentation, roles, CLI and listMethods need no special cases.
"""

import functools
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from pool_master.core.api.field_lookup import candidates
from pool_master.core.api.field_roles import with_roles
from pool_master.core.api.hardware_setters import with_hardware_rules
from pool_master.core.api.ignored_settings import with_notice
from pool_master.core.api.plan_check import with_plan_check
from pool_master.core.devices.limits import with_limit_tracking
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.hardware.hardware_version import with_preserved_keys
from pool_master.core.rules.networks.migration_network import validate_migration_network
from pool_master.core.rules.scheduling.dependencies import validate_needs
from pool_master.core.schema.datamodel import (
    STRING,
    ApiMethod,
    ClassModel,
    Field,
    Kind,
    MethodKind,
    Parameter,
    Qualifier,
    WireType,
    map_of,
    record_of,
    ref_to,
    set_of,
)
from pool_master.core.schema.marshal import (
    assert_storable,
    cached_record_builder,
    field_value,
    to_wire,
)
from pool_master.core.schema.query_language import parse_query, text_of
from pool_master.core.schema.ranges import validate_keys, with_ranges
from pool_master.core.schema.streaming import (
    RECORDS_PER_PART,
    VALUES_PER_PART,
    in_parts,
    record_cost,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.table import Records, Table
from shared.settings.definitions import MIGRATION_NETWORK, NEEDS, settings_of
from shared.settings.schedule_settings import SCHEDULE_KEYS, with_zones
from shared.settings.values import suggest_setting
from shared.xenapi.errors import HandleInvalid, InvalidValue, MapDuplicateKey, UuidInvalid
from shared.xenapi.refs import is_null

# Reference fields that only express a preference, and may therefore refer to a record that does not
# exist.
UNCHECKED_REF_FIELDS: Final = ("affinity",)
NO_RECORDS: Final[Records[str, Any]] = Table()


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessorRequest:
    """The request type of all generated accessors.

    Each accessor uses only the fields that its `ApiMethod.parameters` lists. `replaces_key` is no
    parameter: within pool.apply_changes, an add_to method replaces an existing key.
    """

    self: str = ""
    uuid: str = ""
    label: str = ""
    expr: str = ""
    key: str = ""
    value: Any = None
    replaces_key: bool = False


def class_model(
    name: str,
    doc: str,
    fields: tuple[Field, ...],
    methods: tuple[ApiMethod, ...] = (),
    **options: Any,
) -> ClassModel:
    """Build an API class from its explicit methods and the accessors for its fields.

    An explicit method replaces the accessor of the same name. Range checks, hardware rules, the
    tracking of rate limits, and the alerts about ignored settings and lost backup schedules are
    added where they apply. Every decision is checked against the failover plan (I52). `options`
    holds further arguments for `ClassModel`.
    """
    model = ClassModel(name=name, doc=doc, fields=fields, **options)
    names = {method.name for method in methods}
    implied = (method for method in _accessors(model) if method.name not in names)
    wrapped = (
        with_limit_tracking(name, with_hardware_rules(name, x)) for x in (*methods, *implied)
    )
    checked = (with_ranges(with_notice(model, x), fields) for x in wrapped)
    return replace(model, methods=tuple(with_plan_check(name, x) for x in checked))


def _accessors(model: ClassModel) -> list[ApiMethod]:
    """Generate all lookups, listings, getters and setters of a class.

    Only read-write fields get setters, which are wrapped with role checks.
    """
    methods = [*_lookups(model), *_listings(model)]
    for field in model.fields:
        methods.append(_getter(model, field))
        if field.qualifier is Qualifier.RW:
            methods += [with_roles(model, field, each) for each in _setters(model, field)]
    return methods


def table_of(pool: Pool, model: ClassModel) -> Records[str, Any]:
    """Return the records of a class by reference, whether stored or constant.

    The result is empty for a class that has neither a table nor constants.
    """
    if model.constants is not None:
        return Table(model.constants())
    return pool.tables.get(model.name, NO_RECORDS)


def back_reference(kind: str) -> Callable[[Pool, Any], tuple[str, ...]]:
    """Return a function that derives a field listing the records that refer to a record.

    `kind` is the name of the link in `Pool.links`, such as "VM.VBDs".
    """
    return lambda pool, record: pool.linked_refs(kind, record.ref)


def record_by_ref(pool: Pool, model: ClassModel, ref: str) -> Any:
    """Return the record of a class with the given reference.

    Raises:
        HandleInvalid: the record does not exist.
    """
    record = table_of(pool, model).get(ref)
    if record is None:
        raise HandleInvalid(model.name, ref)
    return record


def _query_method(
    name: str,
    doc: str,
    compute: Callable[[Any, Any], Any],
    returns: WireType,
    parameters: tuple[Parameter, ...] = (),
    *,
    errors: tuple[str, ...] = (),
) -> ApiMethod:
    """Build a read-only accessor, whose result `compute(pool, request)` returns."""
    return ApiMethod(
        name=name,
        doc=doc,
        kind=MethodKind.QUERY,
        parameters=parameters,
        errors=errors,
        returns=returns,
        request=AccessorRequest,
        evaluate=compute,
        has_async=False,
    )


def _self_parameter(model: ClassModel) -> Parameter:
    return Parameter(name="self", type=ref_to(model.name))


def _lookups(model: ClassModel) -> list[ApiMethod]:
    """Generate get_record, get_by_uuid and, if the class has names, get_by_name_label."""
    build = cached_record_builder(model.fields)
    methods = [
        _query_method(
            "get_record",
            f"Get a record containing the current state of the given {model.name}.",
            lambda pool, request: build(pool, record_by_ref(pool, model, request.self)),
            record_of(model.name),
            (_self_parameter(model),),
            errors=(HandleInvalid.code,),
        ),
        _query_method(
            "get_by_uuid",
            f"Get a reference to the {model.name} instance with the specified UUID.",
            lambda pool, request: _ref_by_uuid(pool, model, request.uuid),
            ref_to(model.name),
            (Parameter(name="uuid", type=STRING),),
            errors=(UuidInvalid.code,),
        ),
    ]
    if model.field("name_label") is not None:
        methods.append(
            _query_method(
                "get_by_name_label",
                f"Get all the {model.name} instances with the given label.",
                lambda pool, request: _refs_by_label(pool, model, request.label),
                set_of(ref_to(model.name)),
                (Parameter(name="label", type=STRING),),
            )
        )
    return methods


def _listings(model: ClassModel) -> list[ApiMethod]:
    """Generate get_all, get_all_records and their variants with a filter expression."""
    build = cached_record_builder(model.fields)
    refs, records = set_of(ref_to(model.name)), map_of(ref_to(model.name), record_of(model.name))
    where = (Parameter(name="expr", type=STRING),)
    size = RECORDS_PER_PART // record_cost(model.name)

    def records_of(pool: Pool, selected: Collection[str]) -> Any:
        table = table_of(pool, model)
        return in_parts(
            selected, size, lambda part: {x: build(pool, table[x]) for x in part}, is_map=True
        )

    return [
        _query_method(
            "get_all",
            f"Return a list of all the {model.name}s known to the system.",
            lambda pool, _request: in_parts(table_of(pool, model), VALUES_PER_PART, list),
            refs,
        ),
        _query_method(
            "get_all_records",
            f"Return a map of {model.name} references to records for all {model.name}s.",
            lambda pool, _request: records_of(pool, table_of(pool, model)),
            records,
        ),
        _query_method(
            "get_all_records_where",
            "Return a map of references to records for the objects that match the expression.",
            lambda pool, request: _matches(
                pool, model, request.expr, functools.partial(records_of, pool)
            ),
            records,
            where,
        ),
        _query_method(
            "get_all_where",
            "Return references to the objects that match the expression.",
            lambda pool, request: _matches(pool, model, request.expr),
            refs,
            where,
        ),
    ]


def _ref_by_uuid(pool: Pool, model: ClassModel, uuid: str) -> str:
    ref = pool.uuids.get((model.name, uuid))
    if model.constants is not None:
        known = model.constants().items()
        ref = next((ref for ref, record in known if record.uuid == uuid), None)
    if ref is None:
        raise UuidInvalid(model.name, uuid)
    return ref


def _refs_by_label(pool: Pool, model: ClassModel, label: str) -> Any:
    field, table = model.field("name_label"), table_of(pool, model)
    assert field is not None
    if (named := candidates(pool, model, {field.name: label})) is not None:
        return in_parts(named, VALUES_PER_PART, list)
    return in_parts(
        table,
        VALUES_PER_PART,
        lambda refs: [ref for ref in refs if field_value(pool, table[ref], field) == label],
    )


def _matches(
    pool: Pool,
    model: ClassModel,
    expression: str,
    records_of: Callable[[list[str]], Any] | None = None,
) -> Any:
    """Return the references that match a query expression, or the map that `records_of` makes."""
    fields, table = {field.name: field for field in model.fields}, table_of(pool, model)
    matches, required = parse_query(expression, fields)
    possible = candidates(pool, model, required)

    def select(refs: list[str]) -> Any:
        found = [ref for ref in refs if matches(_LazyFieldTexts(pool, table[ref], fields))]
        return found if records_of is None else records_of(found)

    # An expression may read any field, so a part costs as much as the same number of records.
    size = RECORDS_PER_PART // record_cost(model.name)
    searched = table if possible is None else possible
    return in_parts(searched, size, select, is_map=records_of is not None)


class _LazyFieldTexts(dict[str, Any]):
    """A record's fields as text, computed on first access and then cached.

    A VM has about a hundred fields, of which an expression reads only a few.
    """

    def __init__(self, pool: Pool, record: Any, fields: dict[str, Field]) -> None:
        super().__init__()
        self._pool, self._record, self._fields = pool, record, fields

    def __missing__(self, name: str) -> Any:
        self[name] = text = text_of(field_value(self._pool, self._record, self._fields[name]))
        return text


def _getter(model: ClassModel, field: Field) -> ApiMethod:
    return _query_method(
        f"get_{field.name}",
        f"Get the {field.name} field of the given {model.name}.",
        lambda pool, request: field_value(pool, record_by_ref(pool, model, request.self), field),
        field.type,
        (_self_parameter(model),),
        errors=(HandleInvalid.code,),
    )


def _write_method(
    model: ClassModel,
    name: str,
    doc: str,
    decide: Callable[[Pool, AccessorRequest, Context], list[ev.Event]],
    parameters: tuple[Parameter, ...],
    *,
    errors: tuple[str, ...] = (),
) -> ApiMethod:
    """Build an accessor that changes a record. `self` is prepended to `parameters`."""
    return ApiMethod(
        name=name,
        doc=doc,
        kind=MethodKind.COMMAND,
        parameters=(_self_parameter(model), *parameters),
        errors=(HandleInvalid.code, *errors),
        request=AccessorRequest,
        decide=decide,
        role=model.write_role,
        has_async=False,
    )


def _setters(model: ClassModel, field: Field) -> list[ApiMethod]:
    """Generate a field's setter and, for a map or set, its add and remove methods."""

    def decide_set(pool: Pool, request: AccessorRequest, _context: Context) -> list[ev.Event]:
        current = _current_value(pool, model, field, request.self)
        if field.type.kind is Kind.MAP:
            _validate_no_empty_key(field, request.value)
            _check_settings(model, field, current, request.value)
            _validate_start_dependencies(pool, model, field, request.self, request.value)
            _validate_network_setting(pool, model, field, request.value)
        must_exist = field.type.kind is Kind.REF and field.name not in UNCHECKED_REF_FIELDS
        if must_exist and not is_null(request.value):
            _assert_exists(pool, field.type.name, request.value)
        value = _with_time_zones(pool, model, field, current, request.value)
        if (model.name, field.name) == ("VM", "platform"):
            value = with_preserved_keys(current, value)
        value = to_wire(value, field.type)
        assert_storable(value, field.name)
        return [_field_set(request.self, value)]

    def _field_set(ref: str, value: Any) -> ev.FieldSet:
        return ev.FieldSet(object_class=model.name, ref=ref, field=field.name, value=value)

    value = Parameter(name="value", type=field.type)
    doc = f"Set the {field.name} field of the given {model.name}."
    methods = [_write_method(model, f"set_{field.name}", doc, decide_set, (value,))]
    if field.type.kind is Kind.MAP:
        methods += _map_writers(model, field)
    if field.type.kind is Kind.SET:
        methods += _set_writers(model, field)
    return methods


def _assert_exists(pool: Pool, class_name: str, ref: str) -> None:
    """Raise HandleInvalid if the pool has a table for the class that lacks `ref`."""
    table = pool.tables.get(class_name)
    if table is not None and ref not in table:
        raise HandleInvalid(class_name, ref)


def _validate_no_empty_key(field: Field, keys: Iterable[Any]) -> None:
    if "" in keys:
        raise InvalidValue(field.name, "an empty key")


def _check_settings(
    model: ClassModel, field: Field, current: Mapping[str, Any], requested: Mapping[str, Any]
) -> None:
    """Raise InvalidValue for an invalid setting, or a key that looks like a misspelled one.

    `requested` holds the map entries that the call sets. Entries that equal those in `current` are
    not checked, because an import may have stored them. An empty value in `other_config` is not
    checked either.
    """
    if field.keys:
        validate_keys(
            field.name, field.keys, {k: v for k, v in requested.items() if v != current.get(k)}
        )
    if field.name != "other_config":
        return
    settings = {setting.key: setting for setting in settings_of(model.name)}
    for key, value in requested.items():
        if not value or value == current.get(key):
            continue
        if key in settings:
            problem = settings[key].validation_error(value)
        else:
            suggestion = suggest_setting(key, settings)
            problem = f"did you mean {suggestion}?" if suggestion else ""
        if problem:
            raise InvalidValue(f"{field.name}:{key}", f"{value} ({problem})")


def _with_time_zones(
    pool: Pool, model: ClassModel, field: Field, current: Any, requested: Any
) -> Any:
    """Return the `requested` value of a field, with a time zone added to new schedule times.

    Only the `other_config` of classes with schedule keys is affected. `current` is the stored
    value. The time zone is that of the pool.
    """
    if field.name != "other_config" or model.name not in SCHEDULE_KEYS:
        return requested
    return with_zones(model.name, requested, current=current, pool_zone=pool.record.time_zone)


def _validate_start_dependencies(
    pool: Pool, model: ClassModel, field: Field, ref: str, requested: Mapping[str, Any]
) -> None:
    """Validate the start dependencies (`needs`) if `requested` sets them in a VM's other_config."""
    if (model.name, field.name) == ("VM", "other_config") and requested.get(NEEDS.key):
        validate_needs(pool, record_by_ref(pool, model, ref), requested[NEEDS.key])


def _validate_network_setting(
    pool: Pool, model: ClassModel, field: Field, requested: Mapping[str, Any]
) -> None:
    """Validate the migration network if `requested` changes it in the pool's other_config."""
    if (model.name, field.name) == ("pool", "other_config"):
        uuid = MIGRATION_NETWORK.value_in(requested)
        if uuid not in {"", MIGRATION_NETWORK.value_in(pool.record.other_config)}:
            validate_migration_network(pool, uuid)


def _map_writers(model: ClassModel, field: Field) -> list[ApiMethod]:
    """Generate the add_to_ and remove_from_ methods of a map field.

    Adding an existing key raises MapDuplicateKey. Removing a missing key does nothing.
    """

    def decide_add(pool: Pool, request: AccessorRequest, _context: Context) -> list[ev.Event]:
        current = _current_value(pool, model, field, request.self)
        _validate_no_empty_key(field, (request.key,))
        _check_settings(model, field, current, {request.key: request.value})
        _validate_start_dependencies(pool, model, field, request.self, {request.key: request.value})
        _validate_network_setting(pool, model, field, {request.key: request.value})
        if request.key in current and not request.replaces_key:
            raise MapDuplicateKey(model.name, field.name, request.self, request.key)
        added = _with_time_zones(pool, model, field, current, {request.key: request.value})
        assert_storable({**current, **added}, field.name)
        return [
            ev.MapKeySet(
                object_class=model.name,
                ref=request.self,
                field=field.name,
                key=request.key,
                value=added[request.key],
            )
        ]

    def decide_remove(pool: Pool, request: AccessorRequest, _context: Context) -> list[ev.Event]:
        if request.key not in _current_value(pool, model, field, request.self):
            return []
        return [
            ev.MapKeyRemoved(
                object_class=model.name, ref=request.self, field=field.name, key=request.key
            )
        ]

    assert field.type.key is not None
    assert field.type.item is not None
    key = Parameter(name="key", type=field.type.key)
    value = Parameter(name="value", type=field.type.item)
    doc = f"the {field.name} field of the given {model.name}."
    return [
        _write_method(
            model,
            f"add_to_{field.name}",
            f"Add a key to {doc}",
            decide_add,
            (key, value),
            errors=(MapDuplicateKey.code,),
        ),
        _write_method(
            model, f"remove_from_{field.name}", f"Remove a key from {doc}", decide_remove, (key,)
        ),
    ]


def _set_writers(model: ClassModel, field: Field) -> list[ApiMethod]:
    """Generate the add_ and remove_ methods of a set field.

    Adding an existing value or removing a missing one does nothing.
    """

    def decide(pool: Pool, request: AccessorRequest, *, is_member: bool) -> list[ev.Event]:
        current = _current_value(pool, model, field, request.self)
        if (request.value in current) == is_member:
            return []
        value = (
            [*current, request.value] if is_member else [x for x in current if x != request.value]
        )
        if is_member:
            assert_storable(value, field.name)
        return [
            ev.FieldSet(object_class=model.name, ref=request.self, field=field.name, value=value)
        ]

    assert field.type.item is not None
    value = (Parameter(name="value", type=field.type.item),)
    doc = f"the {field.name} field of the given {model.name}."
    return [
        _write_method(
            model,
            f"add_{field.name}",
            f"Add a value to {doc}",
            lambda pool, request, _context: decide(pool, request, is_member=True),
            value,
        ),
        _write_method(
            model,
            f"remove_{field.name}",
            f"Remove a value from {doc}",
            lambda pool, request, _context: decide(pool, request, is_member=False),
            value,
        ),
    ]


def _current_value(pool: Pool, model: ClassModel, field: Field, ref: str) -> Any:
    """Return a field of the record `ref`, without its view, and not in its wire format.

    Raises:
        HandleInvalid: the record does not exist.
    """
    record = record_by_ref(pool, model, ref)
    if field.derive is not None and not field.path:
        return field.derive(pool, record)
    return functools.reduce(getattr, field.path, record)
