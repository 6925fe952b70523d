"""An update or a patch run is one action, whose headline has its machines and its outcome."""

import pytest

from pool_master.core.log import events as ev
from pool_master.shell.audit.actions import classify
from pool_master.shell.audit.catalog import Catalog
from tests.support.facts import HOST, POOL
from tests.support.scopes import two_teams
from tests.unit.pool_master.core.maintenance.patches import LIBRARY, encoded

PACKAGES = f"debian12_amd64={'a' * 64}"


@pytest.fixture
def call():
    with two_teams() as teams:
        call, hosts = teams.pool.call, teams.pool.records("host").values()
        machines = {x["uuid"]: {"name": x["name_label"]} for x in hosts}
        call("pool.set_machines", *call("pool.get_all"), machines)
        for uuid in machines:
            call("pool.report_packages", uuid, encoded(updates=(LIBRARY,)))
        yield call


def newest(call, **filters):
    rows = call("event.search_log", {"user": "root", "limit": "1", **filters})
    return [(x["message"], x["outcome"]) for x in rows if x["row"] == "action"]


def end_job(call, error=""):
    (job,) = (x for x in call("task.get_jobs") if x["lane"] == "machines")
    call("task.end_job", job["id"], error)


def test_a_patch_run_is_one_action_with_its_progress_as_steps(call):
    (pool,), (host,) = call("pool.get_all"), call("host.get_by_name_label", "host2")
    call("pool.patch", [uuid := call("host.get_uuid", host)], True)
    assert newest(call) == [("asked to install security updates on host2", "requested")]
    run = call("pool.get_software_update", pool)["packages"]
    call("pool.report_patch_machine", pool, run, uuid, "")
    call("pool.report_software_update", pool, run, "host2: installing")
    end_job(call, "libssl3 has failed")
    failure = [("failed to install security updates on host2: libssl3 has failed", "failure")]
    assert newest(call) == newest(call, outcome="failure") == failure
    *rows, _ = call("event.search_log", {"search": "installing"})
    assert [x["message"] for x in rows] == [
        failure[0][0],
        "the patch run reached the step: host2: installing",
    ]

    call("pool.patch")
    end_job(call)
    assert newest(call) == [("patched host2, host1", "success")]


def test_a_check_an_update_and_an_early_end_have_their_own_words(call):
    (pool,) = call("pool.get_all")
    call("pool.check_packages", [call("host.get_uuid", *call("host.get_by_name_label", "host1"))])
    end_job(call)
    assert newest(call) == [("checked host1 for package updates", "success")]
    call("pool.set_software_update", pool, {"version": "9.9", "packages": PACKAGES})
    end_job(call)
    assert newest(call) == [("updated the pool to 9.9", "success")]
    call("pool.patch")
    for expected in ("ended the patch run", "no update or patch run was in progress"):
        call("pool.set_software_update", pool, {})
        assert newest(call) == [(expected, "success")]


def test_a_refused_run_is_not_named_after_its_method(call):
    call("Async.pool.patch", ["other"])
    assert newest(call) == [("failed to patch machines: machines cannot be other", "failure")]


def test_the_result_of_a_large_run_counts_all_its_machines(call):
    machines = {f"{n:08}-0000-0000-0000-{0:012}": {"name": f"m{n}"} for n in range(30)}
    call("pool.set_machines", *call("pool.get_all"), machines)
    for uuid in machines:
        call("pool.report_packages", uuid, encoded())
    call("pool.patch")
    end_job(call)
    assert newest(call) == [("patched 30 machines", "success")]


class LatestVersions(dict[str, tuple[int, bytes]]):
    def get(self, key, _sequence):
        return super().get(key)

    def put(self, key, sequence, value):
        self[key] = sequence, value


@pytest.mark.parametrize(("job", "action"), [("7", 1), ("another", 2)])
def test_only_the_calls_of_its_own_job_are_steps_of_a_run(job, action):
    def classified(sequence, actor, cause, event):
        fields = {"term": 1, "time_us": 0, "command_id": str(sequence), "cause": cause}
        recorded = ev.RecordedEvent(sequence=sequence, actor=actor, event=event, **fields)
        return classify([recorded], catalog)[0]

    catalog, run = Catalog(LatestVersions()), {"patch": "install", "packages": "patch=7"}
    request = ev.FieldSet(object_class="pool", ref=POOL, field="software_update", value=run)
    classified(1, ev.Actor(kind=ev.ActorKind.USER, name="root"), "pool.patch", request)
    worker = ev.Actor(kind=ev.ActorKind.MACHINE, name="vmpool-machine", session=f"s/{job}")
    assert classified(2, worker, "host.disable", ev.HostDisabled(host=HOST)).action.start == action
