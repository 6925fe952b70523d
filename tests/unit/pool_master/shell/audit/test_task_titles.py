"""The task list names what the user has asked for, with the pool's own steps beneath it."""

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any

import pytest

from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL
from tests.support.scopes import SECRET, WEB, Teams, two_teams
from vmpool.client.output.views import task_rows


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as teams:
        for task in teams.pool.call("task.get_all"):
            teams.pool.call("task.destroy", task)
        yield teams


def run(teams: Teams, method: str, *values: Any) -> None:
    """Run a method as the CLI does, which destroys the finished task."""
    task = teams.pool.call(f"Async.{method}", *values)
    teams.pool.wait(30.0)
    assert teams.pool.call("task.get_status", task) == "success"
    teams.pool.call("task.destroy", task)


def listing(call: Callable[..., Any]) -> list[tuple[str, str, str]]:
    tasks = call("task.get_all_records")
    for task in (x for x in tasks.values() if isinstance(x["created"], datetime)):
        task["created"] = task["created"].strftime("%Y%m%dT%H:%M:%SZ")
    titles: dict[str, dict[str, str]] = {}
    for row in call("event.get_task_titles", [*tasks]):
        titles[row["task"]] = titles.get(row["task"], {}) | row
    return [("  " * x.is_step + x.title, x.about, x.status) for x in task_rows(tasks, titles)]


def test_the_disks_and_the_seed_are_steps_of_an_installation(teams: Teams) -> None:
    record = {"name_label": "new", "memory_static_max": str(256 << 20)}
    seed = {"user_data": "I2Nsb3VkLWNvbmZpZw=="}
    run(teams, "VM.install", NULL, record, [{"virtual_size": str(8 << 20)}], [], [], {}, seed)
    assert listing(teams.pool.call) == [
        ("Create new", "new", "success"),
        ("  Create the disk new disk", "new", "success"),
        ("  Create the disk new cloud-init", "new", "success"),
        ("  Import data into the disk new cloud-init", "new", "success"),
    ]


def test_a_deletion_without_a_task_is_the_parent_of_its_steps(teams: Teams) -> None:
    call = teams.pool.call
    call("VM.uninstall", teams.web, {teams.web: [teams.disk_of(teams.web)]})
    teams.pool.wait(5.0)
    assert listing(call) == [
        ("web was deleted", "web", "success"),
        ("  Delete the disk web of web", "web", "success"),
    ]


def test_the_migrations_stay_beneath_their_evacuation(teams: Teams) -> None:
    host, record = next(iter(teams.pool.records("host").items()))
    for vm in (teams.web, teams.db):
        run(teams, "VM.start_on", vm, host, False, False)
    run(teams, "host.evacuate", host)
    request, *steps = listing(teams.pool.call)
    assert (request[0], request[2]) == (f"Evacuate {record['name_label']}", "success")
    assert sorted((title[:9], vm) for title, vm, _ in steps) == [
        ("  Migrate", SECRET),
        ("  Migrate", "web"),
    ]
    anna = teams.user("anna", Role.VM_ADMIN, WEB)
    ((title, vm, _),) = listing(anna.call)
    assert (title[:11], vm) == ("Migrate web", "web")
    assert SECRET not in str(anna.call("event.get_task_titles", teams.pool.call("task.get_all")))


def test_the_steps_of_a_replication_are_beneath_its_vm(teams: Teams) -> None:
    call, (here, there, *_) = teams.pool.call, teams.pool.records("host")
    run(teams, "VM.start_on", teams.web, here, False, False)
    sr = call("SR.create", there, {"location": "/spare"}, 0, "spare", "", "file", "user", False, {})
    call("VM.replicate", teams.web, there, sr, 3_600, 0)
    for _ in range(3_000):
        if any("Export" in title for title, _, _ in listing(call)):
            break
        teams.pool.wait(0.01)
    requests = [row[:2] for row in listing(call) if not row[0].startswith(("  ", "Create the SR"))]
    assert sorted(requests) == [("Replicate new disks", ""), ("Replicate web", "web")]


def test_a_refused_call_and_a_clients_task_have_titles(teams: Teams) -> None:
    call = teams.pool.call
    refused = call("Async.VM.pause", teams.web)
    call("task.create", "Import appliance", "")
    assert listing(call) == [("Pause web", "web", "failure"), ("Import appliance", "", "pending")]
    (row,) = call("event.get_task_titles", [refused, "OpaqueRef:unknown"])
    assert (row["error"], row["requester"]) == ("web is halted, but must be running", "root")
