"""The leader merges the hosts' console logs without trusting them, and finds obsolete logs."""

from pool_master.core.devices.console_log import format_console_log, obsolete_logs
from shared.protocol.requests.console_log import TAIL_BYTES_MAX, ConsoleLogTail
from tests.support.facts import VM, VM_UUID, a_pool, running
from tests.support.spec import given


def test_the_current_host_is_last_and_a_hostile_response_is_limited() -> None:
    example = given(*a_pool(3), *running())
    current, former, dead = example.pool.hosts.values()
    hostile = ConsoleLogTail(data=b"x" * 2 * TAIL_BYTES_MAX + b"\x1b[6npanic", written_at_s=2**62)
    tails = [(current, ConsoleLogTail(data=b"login: ")), (former, hostile), (dead, None)]
    text = format_console_log(example.vm(), tails)
    assert text.startswith(f"--- no response from {dead.name_label} ---")
    assert f"xpanic\n--- output on {current.name_label} until " in text
    assert text.endswith("---\nlogin: ")
    assert text.count("x") < TAIL_BYTES_MAX


def test_a_log_is_obsolete_if_its_vm_is_gone_even_if_the_uuid_is_reused() -> None:
    pool = given(*a_pool(1), *running()).pool
    assert obsolete_logs(pool, {VM_UUID: VM, "gone": ""}) == {"gone": ""}
    assert obsolete_logs(pool, {VM_UUID: ""}) == {VM_UUID: ""}
    assert obsolete_logs(pool, {VM_UUID: "earlier"}) == {VM_UUID: "earlier"}


def test_output_in_a_directory_that_hosts_share_is_shown_once() -> None:
    example = given(*a_pool(3), *running())
    hosts = list(example.pool.hosts.values())
    tail = ConsoleLogTail(data=b"Kernel panic", written_at_s=1)
    text = format_console_log(example.vm(), [(host, tail) for host in hosts])
    assert text.count("Kernel panic") == 1
    assert text.startswith(f"--- output on {hosts[0].name_label} until ")
