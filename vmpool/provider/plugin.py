"""Serves version 6 of the plugin protocol. This is the only module that imports `tf` or gRPC.

`tf` supplies the protocol's messages and the certificate. Its own server is not used, because it
hides the configuration from a plan, has no nested attributes, and drops running calls on Ctrl-C.
"""

import base64
import json
import os
import signal
import sys
import tempfile
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import Empty, LifoQueue
from threading import Event
from typing import Any, Final

import grpc
import msgpack
from tf.gen import tfplugin_pb2 as pb
from tf.runner import _self_signed_cert

from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError, ClientError, OperationError, UsageError
from vmpool.client.settings import GlobalOptions, Target, resolve_target
from vmpool.provider import lifecycle
from vmpool.provider.data_sources import DATA_SOURCES, read_data_source
from vmpool.provider.lifecycle import RESOURCES
from vmpool.provider.schema import (
    STRING,
    UNKNOWN,
    Attribute,
    Attributes,
    Change,
    State,
    is_known,
    upgrade_state,
    validate,
)
from vmpool.provider.session import Session

# There is no argument for a password or token, because a saved plan would contain it.
ARGUMENTS: Final = {
    name: Attribute(STRING, default=None)
    for name in ("server", "user", "password_file", "ca_file", "data")
}
THREADS_MAX: Final = 64
MESSAGE_BYTES_MAX: Final = 256 << 20
PARENT_POLL_INTERVAL_S: Final = 1.0
STOP_GRACE_PERIOD_S: Final = 0.1
_PATHS: Final = {"ca_file", "data", "password_file"}


def serve() -> None:
    """Print the handshake, and serve calls until the parent process asks for the end or dies."""
    # Ctrl-C reaches the whole process group. Running calls must still report what they created.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    provider, ended, parent = _Provider(), Event(), os.getppid()

    def shut_down(_request: bytes, _context: Any) -> bytes:
        ended.set()
        return b""

    services = {
        "tfplugin6.Provider": {x: _handler(provider, x) for x in vars(_Provider) if x[0].isupper()},
        "plugin.GRPCController": {"Shutdown": grpc.unary_unary_rpc_method_handler(shut_down)},
    }
    server = grpc.server(
        ThreadPoolExecutor(THREADS_MAX),
        [grpc.method_handlers_generic_handler(*service) for service in services.items()],
        options=[("grpc.max_receive_message_length", MESSAGE_BYTES_MAX)],
    )
    certificate, credentials = _self_signed_cert()
    # Only this user can enter the directory, and thus use the provider's credentials.
    with tempfile.TemporaryDirectory() as directory:
        server.add_secure_port(f"unix:{directory}/s", credentials)
        server.start()
        encoded = base64.b64encode(certificate).decode().rstrip("=")
        sys.stdout.write(f"1|6|unix|{directory}/s|grpc|{encoded}\n")
        sys.stdout.flush()
        while not ended.wait(PARENT_POLL_INTERVAL_S) and os.getppid() == parent:
            pass
        provider.close()
        server.stop(STOP_GRACE_PERIOD_S).wait()


def _handler(provider: _Provider, name: str) -> Any:
    """Return the gRPC handler for a method of the provider. An error becomes a diagnostic."""
    messages = getattr(pb, name)

    def handle(request: bytes, _context: Any) -> Any:
        response = messages.Response()
        try:
            getattr(provider, name)(messages.Request.FromString(request), response)
        except ClientError as error:
            response.diagnostics.add(severity="ERROR", summary=str(error))
        except Exception:  # noqa: BLE001 - the response may have the state of a new object
            summary, detail = "internal error in the vmpool provider", traceback.format_exc()
            response.diagnostics.add(severity="ERROR", summary=summary, detail=detail)
        return response.SerializeToString()

    return grpc.unary_unary_rpc_method_handler(handle)


class _Provider:
    """The methods of the protocol, each of which fills in its response."""

    def __init__(self) -> None:
        self._target: Target | None = None
        self._idle: LifoQueue[Session] = LifoQueue()
        self._interrupted = Event()

    def GetProviderSchema(self, _request: Any, response: Any) -> None:
        response.provider.block.attributes.extend(_schema(ARGUMENTS))
        for name, resource in RESOURCES.items():
            response.resource_schemas[name].block.attributes.extend(_schema(resource.attributes))
        for name, source in DATA_SOURCES.items():
            response.data_source_schemas[name].block.attributes.extend(_schema(source.attributes))

    def ValidateProviderConfig(self, _request: Any, _response: Any) -> None:
        """Accept every configuration that matches the schema."""

    ValidateDataResourceConfig = ValidateProviderConfig

    def ValidateResourceConfig(self, request: Any, _response: Any) -> None:
        validate(RESOURCES[request.type_name].attributes, _decode(request.config))

    def ConfigureProvider(self, request: Any, response: Any) -> None:
        if not is_known(config := _decode(request.config)):
            raise UsageError("the provider's arguments must be known before the apply")
        config |= {x: os.path.expanduser(config[x] or "") for x in config.keys() & _PATHS}
        options = GlobalOptions(**{name: value for name, value in config.items() if value})
        try:
            self._target = resolve_target(options, may_prompt=False)
        except UsageError as error:  # The message names the options of the command line.
            text = str(error).replace("--password-file", "password_file or VMPOOL_PASSWORD_FILE")
            raise UsageError(text.replace("--server", "`server`")) from error
        with self._session(response) as session:
            session.connect()

    def UpgradeResourceState(self, request: Any, response: Any) -> None:
        stored, resource = json.loads(request.raw_state.json), RESOURCES[request.type_name]
        response.upgraded_state.msgpack = _encode(upgrade_state(resource.attributes, stored))

    def ReadResource(self, request: Any, response: Any) -> None:
        resource, state = RESOURCES[request.type_name], _decode(request.current_state)
        response.new_state.msgpack = _encode(state)
        with self._session(response) as session:
            response.new_state.msgpack = _encode(lifecycle.refresh(session, resource, state))

    def PlanResourceChange(self, request: Any, response: Any) -> None:
        resource = RESOURCES[request.type_name]
        prior, config = _decode(request.prior_state), _decode(request.config)
        with self._session(response) as session:
            plan, replacing = lifecycle.plan_change(session, resource, prior, config)
        response.planned_state.msgpack = _encode(plan)
        for name in replacing:
            response.requires_replace.add().steps.add(attribute_name=name)

    def ApplyResourceChange(self, request: Any, response: Any) -> None:
        state, plan = _decode(request.prior_state), _decode(request.planned_state)
        try:
            with self._session(response) as session:
                lifecycle.apply_change(session, RESOURCES[request.type_name], state, plan)
        finally:
            response.new_state.msgpack = _encode(state)

    def ImportResourceState(self, request: Any, response: Any) -> None:
        with self._session(response) as session:
            state = lifecycle.import_object(session, RESOURCES[request.type_name], request.id)
        response.imported_resources.add(type_name=request.type_name).state.msgpack = _encode(state)

    def ReadDataSource(self, request: Any, response: Any) -> None:
        source, config = DATA_SOURCES[request.type_name], _decode(request.config)
        with self._session(response) as session:
            response.state.msgpack = _encode(read_data_source(session, source, config["name"]))

    def StopProvider(self, _request: Any, _response: Any) -> None:
        self._interrupted.set()

    def close(self) -> None:
        """End all waits, and log out."""
        self._interrupted.set()
        while not self._idle.empty():
            self._idle.get().logout()

    @contextmanager
    def _session(self, response: Any) -> Iterator[Session]:
        """Lend a session to one call, and add its warnings to the response."""
        assert self._target is not None
        try:
            session = self._idle.get_nowait()
        except Empty:
            session = Session(self._target, self._interrupted)
        try:
            yield session
        except ApiError as error:
            raise OperationError(describe_error(session, error)) from error
        finally:
            while session.warnings:
                response.diagnostics.add(severity="WARNING", summary=session.warnings.pop(0))
            self._idle.put(session)


def _schema(attributes: Attributes) -> Iterator[Any]:
    for name, attribute in attributes.items():
        message = pb.Schema.Attribute(
            name=name,
            required=attribute.is_required,
            optional=not attribute.is_required and attribute.change is not Change.COMPUTED,
            computed=not attribute.is_required and attribute.default is not None,
            sensitive=attribute.is_sensitive,
        )
        if isinstance(attribute.type, dict):
            modes = pb.Schema.Object
            message.nested_type.nesting = modes.MAP if attribute.keys else modes.SINGLE
            message.nested_type.attributes.extend(_schema(attribute.type))
        else:
            message.type = json.dumps(attribute.type).encode()
        yield message


def _decode(value: Any) -> State:
    """Return an object, or {} for null. Each MessagePack extension is a kind of unknown value."""
    return dict(msgpack.unpackb(value.msgpack, ext_hook=lambda *_: UNKNOWN) or {})


def _encode(state: State) -> Any:
    return msgpack.packb(state or None, default=lambda _: msgpack.ExtType(0, b"\0"))
