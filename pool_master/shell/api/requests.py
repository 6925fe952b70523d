"""Converts the parameters of a call to the typed request of its API method."""

from typing import Any, get_args, get_origin

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.schema.datamodel import MANDATORY, ApiMethod, Kind, Parameter
from pool_master.core.schema.marshal import (
    assert_storable,
    constructor_type,
    constructor_value,
    from_wire,
    without_unset_fields,
)
from pool_master.core.schema.ranges import validate_request
from shared.xenapi.errors import MessageParameterCountMismatch


def parse_request(method: str, api_method: ApiMethod, values: list[Any]) -> Any:
    """Validate a call's parameters, and return them as the method's request object.

    Raises:
        MessageParameterCountMismatch: there are too many or too few values.
        FieldTypeError, InvalidValue: a value has the wrong type or is invalid.
        ValueNotSupported: a value is too large to be stored in the event log.
    """
    parameters = api_method.parameters
    required_count = sum(1 for parameter in parameters if parameter.default is MANDATORY)
    if not required_count <= len(values) <= len(parameters):
        raise MessageParameterCountMismatch(method, expected=len(parameters), received=len(values))
    assert api_method.request is not None
    arguments = {
        parameter.name: _convert_parameter(api_method, parameter, value)
        for parameter, value in zip(parameters, values, strict=False)
    }
    request = api_method.request(**arguments)
    # The ranges of a command's parameters are checked by its decision function.
    return request if api_method.decide else validate_request(api_method, request)


def _convert_parameter(api_method: ApiMethod, parameter: Parameter, value: Any) -> Any:
    """Convert one wire value to the type of its field in the request.

    Raises:
        XenApiError: the value is invalid, or too large for a command to store in the event log.
    """
    assert api_method.request is not None
    typed = from_wire(value, parameter.type, parameter.name)
    item, annotation = parameter.type, constructor_type(api_method.request, parameter.name)
    if get_origin(annotation) is dict and item.kind is Kind.RECORD:
        return typed  # The method checks the members of this partial record itself.
    if item.kind is Kind.RECORD:
        model = CLASS_BY_NAME[item.name]
        members = without_unset_fields(model, typed) if api_method.name == "create" else typed
        return constructor_value(model, annotation, members)
    if item.item is not None and item.item.kind is Kind.RECORD:
        model, record_type = CLASS_BY_NAME[item.item.name], get_args(annotation)[0]
        return tuple(constructor_value(model, record_type, each) for each in typed)
    # A confirmation names as many objects as the call affects, and is no part of any object.
    if api_method.decide is not None and parameter.name != "confirmed":
        assert_storable(typed, parameter.name)
    return typed
