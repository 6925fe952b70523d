"""A session with vCenter or ESXi, which survives its expiry, cut connections and overload.

All calls share one connection, and all reads of files share three more. A host thus never gets more
than four. Every failure is raised as an `OperationError`.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from http import HTTPStatus
from http.client import HTTPException
from queue import LifoQueue
from threading import Event, RLock, Thread
from typing import Any, Final, TypeVar
from xml.parsers.expat import ExpatError

from pyVmomi import SoapAdapter, vim, vmodl

from shared.process.backoff import backoff_delay_s
from vmpool.client.errors import OperationError
from vmpool.client.progress import Progress
from vmpool.importing.vmware.https import RESPONSE_BYTES_MAX, Connection, fetch_certificate
from vmpool.importing.vmware.plan import VmwarePlan

FILE_CONNECTIONS_MAX: Final = 3
# The retries last for a minute. An overloaded host is reported to refuse requests for half of that.
RETRIES_MAX: Final = 9
RETRY_DELAY_MIN_S: Final = 0.25
RETRY_DELAY_MAX_S: Final = 16.0
RETRY_TIMEOUT_S: Final = 180.0
KEEPALIVE_INTERVAL_S: Final = 300.0
# The removal of a busy VM's snapshot can take hours.
TASK_TIMEOUT_S: Final = 12 * 3_600.0
_PAGE_OBJECTS, _PAGES_MAX = 500, 1_000
_API_6_5, _API_6_7 = "vim.version.version11", "vim.version.version12"
_COLLECTOR: Final = vmodl.query.PropertyCollector
_ADVICE: Final = {
    "InvalidLogin": "check the user and the password",
    "NoPermission": "grant the privileges that the guide lists",
    "RestrictedVersion": "the license allows no changes, so set read_only = true in the plan",
}
T = TypeVar("T")


class VmwareFault(OperationError):
    """VMware has refused a call, or a task has failed. `fault` is pyVmomi's exception."""

    def __init__(self, fault: Any) -> None:
        name = type(fault).__name__.rpartition(".")[2]
        text = f" ({fault.msg[:300]})" if getattr(fault, "msg", "") else ""
        advice = _ADVICE.get(name, "see its tasks and events, and repeat the command")
        super().__init__(f"VMware reports {name}{text}: {advice}")
        self.fault = fault


def poll(timeout_s: float) -> Iterator[None]:
    """Yield immediately, and then at growing intervals of up to a second, until the timeout."""
    deadline, count = time.monotonic() + timeout_s, 0
    yield
    while time.monotonic() < deadline:
        time.sleep(backoff_delay_s(count := count + 1, initial_s=0.025, max_s=1.0))
        yield


class Session:
    """A thread-safe session. `content` is vSphere's ServiceContent, and `key` the session's key."""

    def __init__(self, plan: VmwarePlan, password: str, progress: Progress) -> None:
        self.plan, self.password, self.progress = plan, password, progress
        self.content: Any = None
        self.key = ""
        self._lock, self._cache = RLock(), dict[tuple[Any, ...], list[Any]]()
        fingerprint = plan.fingerprints.get(plan.server, "")
        self._connections = [
            Connection(plan.server, fingerprint) for _ in range(1 + FILE_CONNECTIONS_MAX)
        ]
        self._idle = LifoQueue[Connection]()
        for connection in self._connections[1:]:
            self._idle.put(connection)
        self._stub = SoapAdapter.SoapStubAdapter(version=_API_6_5, acceptCompressedResponses=False)
        # pyVmomi's own check of a fingerprint covers only its first connection.
        self._stub.GetConnection = lambda: self._connections[0]
        self._stub.ReturnConnection = lambda _connection: None

    def call(self, operation: Callable[[], T], *, is_change: bool = False) -> T:
        """Run API calls. A change is repeated only if the server has certainly not received it."""

        def attempt() -> T:
            try:
                self._log_in()
                if is_change:
                    self._connections[0].close()  # The server may have closed it while it was idle.
                return operation()
            except BaseException:
                self._connections[0].close()
                raise

        with self._lock:
            return self._retry(attempt, is_change=is_change)

    def _log_in(self) -> None:
        if not self.key:
            self._stub.SetSessionId(None)
            self.content = vim.ServiceInstance("ServiceInstance", self._stub).RetrieveContent()
            if not self.content.about.apiVersion.startswith("6.5"):
                self._stub.ComputeVersionInfo(_API_6_7)
            self.key = self.content.sessionManager.Login(self.plan.user, self.password).key

    def _retry(
        self, attempt: Callable[[], T], *, is_change: bool = False, stop: Event | None = None
    ) -> T:
        deadline, reason = time.monotonic() + RETRY_TIMEOUT_S, ""
        for count in range(RETRIES_MAX + 1):
            try:
                return attempt()
            except vim.fault.NotAuthenticated:
                self.key, reason = "", "the session is not accepted"
            except vmodl.MethodFault as fault:
                raise VmwareFault(fault) from None
            except (OSError, HTTPException, ExpatError) as error:
                reason = str(error)[:200] or type(error).__name__
                if is_change and not reason.startswith("503"):
                    break
            except (LookupError, TypeError, ValueError, AttributeError) as error:
                reason = f"its response is invalid: {type(error).__name__}"  # from pyVmomi's parser
                break
            delay_s = backoff_delay_s(count, initial_s=RETRY_DELAY_MIN_S, max_s=RETRY_DELAY_MAX_S)
            if (
                count == RETRIES_MAX
                or time.monotonic() > deadline
                or (stop or Event()).wait(delay_s)
            ):
                break
        raise OperationError(
            f"a request to {self.plan.server} has failed ({reason}): check that server, and repeat the command"
        )

    def read(self, entity: Any, *paths: str) -> list[Any]:
        """Return current properties of a managed object. An unset property is None."""
        spec = _COLLECTOR.ObjectSpec(obj=entity)
        return self.call(lambda: self._retrieve(spec, type(entity), paths).popitem()[1])

    def read_cached(self, entity: Any, *paths: str) -> list[Any]:
        """Like `read`, for properties that many VMs share, and that rarely change."""
        if (key := (entity, *paths)) not in self._cache:
            self._cache[key] = self.read(entity, *paths)
        return self._cache[key]

    @cached_property
    def inventory(self) -> dict[str, list[tuple[Any, str]]]:
        """The managed objects and names of all VMs except templates, by instance UUID."""

        def list_vms() -> dict[Any, list[Any]]:
            root, kind = self.content.rootFolder, vim.VirtualMachine
            view = self.content.viewManager.CreateContainerView(root, [kind], True)
            members = _COLLECTOR.TraversalSpec(type=type(view), path="view")
            spec = _COLLECTOR.ObjectSpec(obj=view, skip=True, selectSet=[members])
            return self._retrieve(spec, kind, ("config.instanceUuid", "name", "config.template"))

        found: dict[str, list[tuple[Any, str]]] = {}
        for vm, (uuid, name, is_template) in self.call(list_vms).items():
            if uuid and not is_template:
                found.setdefault(str(uuid), []).append((vm, name))
        return found

    def _retrieve(self, objects: Any, kind: Any, paths: tuple[str, ...]) -> dict[Any, list[Any]]:
        collector, found = self.content.propertyCollector, {}
        properties = _COLLECTOR.PropertySpec(type=kind, pathSet=[*paths])
        spec = _COLLECTOR.FilterSpec(objectSet=[objects], propSet=[properties])
        page = collector.RetrievePropertiesEx(
            [spec], _COLLECTOR.RetrieveOptions(maxObjects=_PAGE_OBJECTS)
        )
        for _ in range(_PAGES_MAX):
            for each in page.objects if page else ():
                for missing in each.missingSet:
                    # One inaccessible VM must not hide the others in a listing.
                    if not objects.skip or isinstance(missing.fault, vim.fault.NotAuthenticated):
                        raise missing.fault
                values = {x.name: x.val for x in each.propSet}
                found[each.obj] = [values.get(path) for path in paths]
            if not page or not page.token:
                return found
            page = collector.ContinueRetrievePropertiesEx(page.token)
        raise OperationError("a response of VMware does not end: check the server")

    def run_task(self, label: str, start: Callable[[], Any]) -> Any:
        """Start a task, wait for it, and return its result."""
        task = self.call(start, is_change=True)
        with self.progress.track_task(label) as meter:
            for _ in poll(TASK_TIMEOUT_S):
                (info,) = self.read(task, "info")
                if info.state == "success":
                    return info.result
                if info.state == "error":
                    raise VmwareFault(info.error)
                meter((info.progress or 0) / 100)
        raise OperationError(
            f"{label} has timed out: repeat the command after VMware's task has ended"
        )

    def fetch(self, url: str, span: str = "", size: int = 0, stop: Event | None = None) -> bytes:
        """Return a small datastore file, or the bytes FIRST-LAST of a file that has `size` bytes.

        `stop` ends the retries.
        """

        def attempt() -> bytes:
            headers = {"Cookie": self.call(lambda: self._stub.cookie.partition(";")[0])}
            connection = self._idle.get()
            try:
                connection.request(
                    "GET", url, headers=headers | ({"Range": f"bytes={span}"} if span else {})
                )
                with closing(connection.getresponse()) as response:
                    _check_file_response(response, span, size)
                    return response.read()
            except BaseException:
                connection.close()
                raise
            finally:
                self._idle.put(connection)

        return self._retry(attempt, stop=stop)

    def close(self) -> None:
        """Try once to log out, and close the connections."""
        with (
            self._lock,
            suppress(OSError, HTTPException, ExpatError, OperationError, vmodl.MethodFault),
        ):
            if self.key:
                self.content.sessionManager.Logout()
        for connection in self._connections:
            connection.close()


def _check_file_response(response: Any, span: str, size: int) -> None:
    if response.status == HTTPStatus.UNAUTHORIZED:
        raise vim.fault.NotAuthenticated
    if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
        raise HTTPException("503 Service Unavailable")
    if response.status not in {HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT}:
        advice = (
            "If the VM is running, import it cold with `vmpool vmware cutover`"
            if span
            else "Check that this user can download the VM's files from the datastore"
        )
        raise OperationError(
            f"VMware refuses to serve the disk (HTTP {response.status}). {advice}, or move it to a "
            "mounted NFS datastore"
        )
    is_wrong_range = span and response.headers["Content-Range"] != f"bytes {span}/{size}"
    if is_wrong_range or (response.length or 0) > RESPONSE_BYTES_MAX:
        raise OperationError("VMware has not sent the requested part of the disk: check its files")


@contextmanager
def open_session(
    plan: VmwarePlan, ask_password: Callable[[], str], progress: Progress
) -> Iterator[Session]:
    """Verify the server, log in, and keep the session alive. Reads of files do not do that."""
    fetch_certificate(plan.server, plan.fingerprints.get(plan.server, ""))
    session, has_ended = Session(plan, ask_password(), progress), Event()

    def keep_alive() -> None:
        while not has_ended.wait(KEEPALIVE_INTERVAL_S):
            with suppress(OperationError):
                session.read(session.content.rootFolder, "name")

    with closing(session):
        session.call(lambda: None)
        Thread(target=keep_alive, daemon=True).start()
        try:
            yield session
        finally:
            has_ended.set()
