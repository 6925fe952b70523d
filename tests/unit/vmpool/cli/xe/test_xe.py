"""xe's syntax, its translation into API calls, and its output."""

from typing import Any

import pytest

from pool_master.core.api.classes import CLASSES
from tests.unit.vmpool.cli.xe.fake_pool import H1, U1, U2, FakePool, vm
from vmpool.cli.app import translate_xe_arguments
from vmpool.cli.xe import command as xe
from vmpool.cli.xe.spellings import CHOICES, VERBS
from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError, NotFound, OperationError, UsageError


@pytest.fixture
def pool() -> FakePool:
    return FakePool(
        VM={
            "OpaqueRef:1": vm("web", U1, power_state="Running", resident_on="OpaqueRef:h"),
            "OpaqueRef:2": vm("db", U2),
            "OpaqueRef:3": vm("twin", "33333333-0000-4000-8000-000000000000"),
            "OpaqueRef:4": vm("twin", "44444444-0000-4000-8000-000000000000"),
            "OpaqueRef:5": vm("tpl", "55555555-0000-4000-8000-000000000000", is_a_template=True),
        },
        host={"OpaqueRef:h": {"uuid": H1, "name_label": "host1"}},
    )


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (["vm-start", "uuid=1"], ["xe", "vm-start", "uuid=1"]),
        (["--server", "http://a-b", "vm-list"], ["--server", "http://a-b", "xe", "vm-list"]),
        (["--server=http://a-b", "vm-list"], ["--server=http://a-b", "xe", "vm-list"]),
        (["--insecure", "pool-list"], ["--insecure", "xe", "pool-list"]),
        (["seed-demo"], ["seed-demo"]),
        (["vm", "start", "my-vm"], ["vm", "start", "my-vm"]),
        (["--help"], ["--help"]),
        (["xe", "vm-list", "-s", "a"], ["--server", "https://a", "xe", "vm-list"]),
        (["xe", "vm-list", "-s", "a", "-p", "1"], ["--server", "https://a:1", "xe", "vm-list"]),
        (["xe", "--nossl", "-s", "a", "--trace", "x"], ["--server", "http://a", "xe", "x"]),
        (["xe", "-s", "http://a", "help"], ["--server", "http://a", "xe", "help"]),
        (["xe", "vm-list", "-u", "b", "--minimal"], ["--user", "b", "xe", "vm-list", "--minimal"]),
        (["xe", "task-list", "-pw", "secret"], ["--password", "secret", "xe", "task-list"]),
        (["xe", "-pwf", "file", "task-list"], ["--password-file", "file", "xe", "task-list"]),
        (["xe"], ["xe", "--help"]),
        ([], []),
    ],
)
def test_only_xes_verbs_are_translated(typed: list[str], meant: list[str]) -> None:
    assert translate_xe_arguments(typed) == meant


def test_an_option_of_xe_without_its_value_is_refused() -> None:
    with pytest.raises(UsageError, match="requires a value"):
        translate_xe_arguments(["xe", "vm-list", "-s"])


def test_every_method_of_the_api_has_its_verb() -> None:
    for model in CLASSES:
        for message in model.methods:
            verb = f"{model.name}-{message.name}".replace("_", "-").lower()
            if verb in {*xe.commands(), *VERBS, *CHOICES}:
                continue
            xe_class, action = xe.class_and_action(verb)
            assert xe_class.model.name == model.name
            assert xe.find_method(xe_class, action, verb).name == message.name


@pytest.mark.parametrize(
    ("words", "asked"),
    [
        (["vm-start", f"uuid={U2}"], ("VM.start", "OpaqueRef:2", False, False)),
        (
            ["vm-start", "vm=db", "force=true", "paused=true"],
            ("VM.start", "OpaqueRef:2", True, True),
        ),
        (
            ["vm-start", "uuid=db", "on=host1"],
            ("VM.start_on", "OpaqueRef:2", "OpaqueRef:h", False, False),
        ),
        (["vm-shutdown", "uuid=web"], ("VM.clean_shutdown", "OpaqueRef:1")),
        (["vm-shutdown", "uuid=web", "force=true"], ("VM.hard_shutdown", "OpaqueRef:1")),
        (["vm-shutdown", "uuid=web", "force=false"], ("VM.clean_shutdown", "OpaqueRef:1")),
        (["vm-shutdown", "uuid=web", "--force"], ("VM.hard_shutdown", "OpaqueRef:1")),
        (["vm-reboot", "uuid=web", "--force"], ("VM.hard_reboot", "OpaqueRef:1")),
        (
            ["vm-migrate", "uuid=web", f"host={H1}", "live=true"],
            ("VM.pool_migrate", "OpaqueRef:1", "OpaqueRef:h", {"live": "true"}),
        ),
        (
            ["vm-migrate", "uuid=web", "host=host1", "network-uuid=n"],
            ("VM.pool_migrate", "OpaqueRef:1", "OpaqueRef:h", {"network": "n"}),
        ),
        (
            ["vm-migrate", "uuid=web", "host=host1"],
            ("VM.pool_migrate", "OpaqueRef:1", "OpaqueRef:h"),
        ),
        (["vm-reset-powerstate", "uuid=web", "--force"], ("VM.power_state_reset", "OpaqueRef:1")),
        (["vm-destroy", "uuid=22222222"], ("VM.destroy", "OpaqueRef:2")),
        (["host-forget", "uuid=host1"], ("host.destroy", "OpaqueRef:h")),
        (["vm-set-VCPUs-max", "uuid=db", "value=4"], ("VM.set_VCPUs_max", "OpaqueRef:2", 4)),
        (
            ["vm-set-actions-after-crash", "uuid=db", "value=Rename-Restart"],
            ("VM.set_actions_after_crash", "OpaqueRef:2", "rename_restart"),
        ),
        (["vm-set-tags", "uuid=db", "value=x,y"], ("VM.set_tags", "OpaqueRef:2", ["x", "y"])),
    ],
)
def test_a_verb_calls_its_api_method(
    pool: FakePool, words: list[str], asked: tuple[Any, ...]
) -> None:
    xe.run(pool, words[0], words[1:])
    assert pool.asked == [asked]


def test_vm_create_fills_in_what_the_constructor_needs(pool: FakePool) -> None:
    xe.run(
        pool,
        "vm-create",
        ["name-label=new", "memory-static-max=96MiB", "other-config:a=b", "VCPUs-max=2"],
    )
    method, record = pool.asked[0]
    assert method == "VM.create"
    assert record["name_label"] == "new"
    assert record["memory_static_max"] == record["memory_dynamic_max"] == 96 * 2**20
    assert record["other_config"] == {"a": "b"}
    assert record["VCPUs_max"] == 2
    assert record["actions_after_reboot"] == "restart"


def test_a_failed_task_is_the_commands_failure(pool: FakePool) -> None:
    pool.task_end = {
        "status": "failure",
        "result": "",
        "error_info": ["HOST_OFFLINE", "OpaqueRef:h"],
    }
    with pytest.raises(ApiError) as refused:
        xe.run(pool, "vm-start", ["uuid=db"])
    assert refused.value.description == ["HOST_OFFLINE", "OpaqueRef:h"]


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["vm-strat", "uuid=db"], "vm-start"),
        (["volume-list"], "unknown command"),
        (["vm-start"], "uuid="),
        (["vm-start", "uuid=db", "colour=red"], "colour"),
        (["vm-start", "uuid=db", "new-name-label=red"], "new-name-label"),
        (["vm-start", "uuid=db", "force=perhaps"], "true or false"),
        (["vm-start", "db"], "key=value"),
        (["vm-start", "--colour"], "key=value"),
        (["vm-migrate", "uuid=db"], "host="),
        (["vm-set-actions-after-crash", "uuid=db", "value=dance"], "coredump_and_destroy"),
        (["vm-list", "colour=red"], "colour"),
        (["vm-param-set", "uuid=db", "power-state=Running"], "cannot be set"),
        (["vm-param-set", "uuid=db"], "name=value"),
        (["vm-param-get", "uuid=db"], "param-name="),
        (["vm-param-get", "param-name=tags"], "uuid="),
        (["vm-param-get", "uuid=db", "param-name=tags", "param-key=x"], "not a map"),
    ],
)
def test_a_mistake_is_a_usage_error_that_names_the_remedy(
    pool: FakePool, words: list[str], hint: str
) -> None:
    with pytest.raises(UsageError, match=hint):
        xe.run(pool, words[0], words[1:])
    assert pool.asked == []


def test_an_ambiguous_name_lists_the_uuids_and_does_nothing(pool: FakePool) -> None:
    with pytest.raises(NotFound, match=r"33333333-.*44444444-"):
        xe.run(pool, "vm-start", ["uuid=twin"])
    assert pool.asked == []


def test_nothing_is_set_when_one_of_several_values_is_wrong(pool: FakePool) -> None:
    with pytest.raises(UsageError, match="true or false"):
        xe.run(pool, "vm-param-set", ["uuid=db", "name-label=new", "is-a-template=maybe"])
    assert pool.asked == []


def test_param_set_merges_a_map_and_sets_the_rest(pool: FakePool) -> None:
    xe.run(pool, "vm-param-set", ["uuid=db", "name-label=new", "other-config:x=y"])
    changes = Changes(force=True)
    changes.add("VM.set_name_label", "OpaqueRef:2", "new")
    changes.add("VM.add_to_other_config", "OpaqueRef:2", "x", "y")
    assert pool.asked == [changes.call]


def test_params_are_added_removed_and_cleared(pool: FakePool) -> None:
    xe.run(pool, "vm-param-add", ["uuid=db", "param-name=other-config", "a=b"])
    xe.run(pool, "vm-param-add", ["uuid=db", "param-name=tags", "param-key=c"])
    xe.run(pool, "vm-param-remove", ["uuid=db", "param-name=other-config", "param-key=k"])
    xe.run(pool, "vm-param-remove", ["uuid=db", "param-name=tags", "param-key=a"])
    xe.run(pool, "vm-param-clear", ["uuid=db", "param-name=tags"])
    with pytest.raises(OperationError, match="does not contain x"):
        xe.run(pool, "vm-param-remove", ["uuid=db", "param-name=tags", "param-key=x"])
    assert pool.asked == [
        ("VM.add_to_other_config", "OpaqueRef:2", "a", "b"),
        ("VM.add_tags", "OpaqueRef:2", "c"),
        ("VM.remove_from_other_config", "OpaqueRef:2", "k"),
        ("VM.remove_tags", "OpaqueRef:2", "a"),
        ("VM.set_tags", "OpaqueRef:2", []),
    ]


def test_a_list_looks_as_xe_prints_it(pool: FakePool, capsys: pytest.CaptureFixture[str]) -> None:
    xe.run(pool, "vm-list", ["power-state=running"])
    assert capsys.readouterr().out == (
        f"uuid ( RO)           : {U1}\n"
        "     name-label ( RW): web\n"
        "    power-state ( RO): running\n"
        "\n\n"
    )


def test_references_sets_and_maps_read_as_in_xe(
    pool: FakePool, capsys: pytest.CaptureFixture[str]
) -> None:
    xe.run(pool, "vm-list", ["name-label=web", "params=uuid,resident-on,tags,other-config"])
    assert capsys.readouterr().out == (
        f"uuid ( RO)            : {U1}\n"
        f"     resident-on ( RO): {H1}\n"
        "    other-config (MRW): k: v\n"
        "            tags (SRW): b, a\n"
        "\n\n"
    )


@pytest.mark.parametrize(
    ("words", "printed"),
    [
        (["vm-list", "name-label=db", "--minimal"], U2),
        (["vm-list", "params=name-label", "--minimal"], "web,db,twin,twin"),
        (["template-list", "params=name-label", "--minimal"], "tpl"),
        (["vm-list", "is-a-template=true", "params=name-label", "--minimal"], "tpl"),
        (["vm-list", "other-config:k=w", "--minimal"], ""),
        (["vm-param-get", "uuid=db", "param-name=power-state"], "halted"),
        (["vm-param-get", "uuid=db", "param-name=resident-on"], "<not in database>"),
        (["vm-param-get", "uuid=db", "param-name=other-config", "param-key=k"], "v"),
        (["vm-get-name-label", "vm=db"], "db"),
        (["vm-get-tags", "uuid=db"], "b, a"),
        (["vm-get-by-name-label", "label=db"], U2),
        (["host-list", "--minimal"], H1),
    ],
)
def test_results_are_printed_for_scripts(
    pool: FakePool, capsys: pytest.CaptureFixture[str], words: list[str], printed: str
) -> None:
    xe.run(pool, words[0], words[1:])
    assert capsys.readouterr().out == printed + "\n"
