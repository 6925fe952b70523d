"""The server keeps responding to other clients during requests of the maximum size."""

import http.client
import re
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

import pytest
import XenAPI

from pool_master.shell.transfers.incoming import BODY_BYTES_MAX
from shared.protocol.codec import encode
from shared.xenapi.paths import CLOUD_INIT_PATH, FILE_PATH
from shared.xenapi.xva import END, INDEX, INDEX_BYTES_MAX, tar_file
from tests.support.ovf import ovf
from tests.support.pool import RunningPool, until

MIB: Final = 1024 * 1024
STRANGERS: Final = 20
# Reading the largest input takes 10 CPU-seconds, which is a long time on a busy machine.
ANSWER_S_MAX: Final = 1_200
# The maximum CPU-seconds of one step of a master's event loop, unless the step is less than half of
# all its work.
STEP_S_MAX: Final = 0.25
LOOK_S: Final = 0.002

# The method, the path with its query, the body, and the expected response status.
Input = tuple[str, str, bytes, int]


def xml(session: str, _vm: str) -> Input:
    call = f"<methodCall><methodName>VM.create</methodName><params><param><value>{session}</value>"
    head = f"{call}</param><param><value><array><data>"
    tail = "</data></array></value></param></params></methodCall>"
    values = "<value/>" * ((MIB - len(head) - len(tail)) // 8)
    return "POST", "/", f"{head}{values}{tail}".encode(), 200


def json(session: str, _vm: str) -> Input:
    head = f'{{"id":1,"method":"VM.create","params":["{session}",[0'
    return "POST", "/jsonrpc", f"{head}{',[]' * ((MIB - len(head) - 3) // 3)}]]}}".encode(), 200


def whole_vm(session: str, vm: str) -> Input:
    """The same with disks, of which none comes."""
    method, path, index, status = metadata(session, vm)
    return method, path.replace("/import_metadata", "/import"), index + END, status


def metadata(session: str, _vm: str, size: int = MIB) -> Input:
    """The first file of an XVA, with nothing but empty values."""
    head, tail = b"<value><array><data>", b"</data></array></value>"
    index = head + b"<value/>" * ((size - 100) // 8) + tail
    query = urlencode({"session_id": session})
    return "PUT", f"/import_metadata?{query}", tar_file(INDEX, index), 409


def ova(session: str, _vm: str) -> Input:
    """A description with empty elements, and a manifest with empty lines; the VM's disk is missing."""
    query = urlencode({"session_id": session, "name": "vm.ova"})
    description = ovf(before="<a/>" * ((2 * MIB - 4_000) // 4))
    files = tar_file("vm.ovf", description) + tar_file("vm.mf", b"\n" * 2 * MIB) + END
    return "PUT", f"{FILE_PATH}?{query}", files, 409


def cloud_init(session: str, vm: str) -> Input:
    query = urlencode({"session_id": session, "vm": vm})
    keys = b'""' + b',""' * ((MIB - 100) // 3)
    return "PUT", f"{CLOUD_INIT_PATH}?{query}", b'{"ssh_keys":[%s]}' % keys, 200


def migration(_session: str, _vm: str) -> Input:
    return "POST", "/migrate_receive", encode({"ticket": "x" * (BODY_BYTES_MAX - 100)}), 403


def send(pool: RunningPool, method: str, path: str, body: bytes) -> int:
    connection = http.client.HTTPConnection(urlsplit(pool.server).netloc, timeout=ANSWER_S_MAX)
    try:
        connection.request(method, path, body)
        return connection.getresponse().status
    finally:
        connection.close()


class Work:
    """Measures a master's CPU time during a block, in seconds, which is independent of other load.

    `longest` is the longest uninterrupted step of its event loop, during which all clients wait.
    The loop is idle between two steps.
    """

    def __init__(self, pid: int) -> None:
        self._process, self._loop = Path(f"/proc/{pid}"), Path(f"/proc/{pid}/task/{pid}")
        self._is_over = threading.Event()
        self._watching = threading.Thread(target=self._watch)
        self.longest = self.total = 0.0

    def __enter__(self) -> Work:
        self._before = self._worked()
        self._watching.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._watching.join()
        self.total = self._worked() - self._before

    def _worked(self) -> float:
        """Of all threads, and of the processes that have ended."""
        times = (self._process / "stat").read_text().rpartition(")")[2].split()[11:15]
        return sum(map(int, times)) / 100

    def _watch(self) -> None:
        last_rests, since = -1, 0.0
        while not self._is_over.wait(LOOK_S):
            until_now = self._loop_worked()
            found = re.search(
                r"^voluntary\D+(\d+)", (self._loop / "status").read_text(), re.MULTILINE
            )
            assert found
            if int(found[1]) == last_rests:
                self.longest = max(self.longest, until_now - since)
            else:
                last_rests, since = int(found[1]), self._loop_worked()

    def _loop_worked(self) -> float:
        return int((self._loop / "schedstat").read_text().split()[0]) / 1e9


@pytest.mark.parametrize(
    "largest",
    [
        xml,
        json,
        metadata,
        whole_vm,
        ova,
        cloud_init,
        migration,
        pytest.param(
            partial(metadata, size=INDEX_BYTES_MAX),
            marks=[pytest.mark.nightly, pytest.mark.timeout(ANSWER_S_MAX + 300)],
        ),
    ],
)
def test_others_are_answered_while_the_largest_input_is_read(
    pool: RunningPool, make_vm: Callable[..., str], largest: Callable[[str, str], Input]
) -> None:
    method, path, body, expected = largest(pool.log_in(), make_vm("given much"))
    with Work(pool.pids["master"]) as work:
        assert send(pool, method, path, body) == expected
    assert work.longest < max(STEP_S_MAX, work.total / 2)


def test_concurrent_requests_of_unauthenticated_clients_take_no_memory(pool: RunningPool) -> None:
    status = Path(f"/proc/{pool.pids['master']}/status")

    def held() -> int:
        return int(re.findall(r"VmRSS:\s+(\d+)", status.read_text())[0]) // 1024

    before, (_, path, body, _) = held(), migration("", "")
    with ExitStack() as stack:
        for _ in range(STRANGERS):
            connection = http.client.HTTPConnection(urlsplit(pool.server).netloc, timeout=120)
            stack.callback(connection.close)
            connection.putrequest("POST", path)
            connection.putheader("Content-Length", str(len(body) + 1))
            connection.endheaders(body)
        assert held() - before < STRANGERS * len(body) // MIB // 2
    until(
        lambda: send(pool, "GET", "/health", b"") == 200,
        what="the master responds to other clients",
    )


def test_a_vm_of_the_maximum_size_starts_has_snapshots_and_migrates(
    pool: RunningPool, xenapi: Any, make_vm: Callable[..., str]
) -> None:
    vm, refused = make_vm("large"), list[str]()
    for field in ("platform", "other_config", "xenstore_data"):
        for number, length in enumerate((900_000, 100_000, 100_000, 100_000, 10_000)):
            add = getattr(xenapi.VM, f"add_to_{field}")
            try:
                add(vm, f"key{number}", "x" * length)
            except XenAPI.Failure as failure:
                refused.append(failure.details[0])
    assert {*refused} == {"VALUE_NOT_SUPPORTED"}
    xenapi.VM.start(vm, False, False)
    snapshot = xenapi.VM.snapshot(vm, "kept")
    platform = xenapi.VM.get_platform(vm)
    assert xenapi.VM.get_platform(snapshot) == platform
    home = xenapi.VM.get_resident_on(vm)
    away = next(host for host in xenapi.host.get_all() if host != home)

    xenapi.VM.pool_migrate(vm, away, {})
    pool.kill("master")

    with pool.session_after_restart() as after:
        assert (after.VM.get_resident_on(vm), after.VM.get_platform(vm)) == (away, platform)
        after.VM.destroy(snapshot)
