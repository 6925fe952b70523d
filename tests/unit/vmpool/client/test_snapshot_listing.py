"""Listing and destroying a VM's snapshots while retention deletes them."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from shared.xenapi.enums import VdiOperation
from shared.xenapi.errors import HandleInvalid, OtherOperationInProgress
from shared.xenapi.refs import TaskRef
from vmpool.cli.vm.replicas import replicas_of
from vmpool.client.disks import ensure_destroyed, snapshots_of
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient


def test_a_snapshot_that_is_deleted_during_the_listing_is_left_out() -> None:
    def call(method: str, ref: str) -> Any:
        if method == "VM.get_snapshots":
            return ["old", "deleted", "new"]
        if ref == "deleted":
            raise ApiError(["HANDLE_INVALID", "VM", ref])
        return {}

    client = cast("PoolClient", SimpleNamespace(call=call))
    assert [each["ref"] for each in snapshots_of(client, "vm")] == ["new", "old"]


def test_a_failover_ignores_a_snapshot_whose_drives_are_deleted_during_the_listing() -> None:
    def call(method: str, ref: str) -> Any:
        if method == "VM.get_snapshots":
            return ["replica", "deleted"]
        if method == "VBD.get_record":
            raise ApiError(["HANDLE_INVALID", "VBD", ref])
        return {"uuid": ref, "replicates": "replica", "VBDs": ["drive"], "snapshot_time": ""}

    client = cast("PoolClient", SimpleNamespace(call=call))
    assert [each["ref"] for each in replicas_of(client, "vm")] == ["replica"]


def busy_with(operation: VdiOperation) -> ApiError:
    error = OtherOperationInProgress("VDI", "disk", {TaskRef("task"): operation})
    return ApiError(list(error.description))


def test_a_deletion_waits_for_the_pools_own_deletion_of_the_disk() -> None:
    errors = [ApiError(list(HandleInvalid("VDI", "disk").description))]
    errors.append(busy_with(VdiOperation.DESTROY))

    def call(_method: str, _ref: str) -> None:
        raise errors.pop()

    ensure_destroyed(call, "VDI", "disk")
    assert errors == []


def test_a_deletion_does_not_wait_for_other_operations() -> None:
    def call(_method: str, _ref: str) -> None:
        raise busy_with(VdiOperation.COPY)

    with pytest.raises(ApiError, match="OTHER_OPERATION_IN_PROGRESS"):
        ensure_destroyed(call, "VDI", "disk")


def test_a_deletion_that_fails_because_another_object_is_gone_is_an_error() -> None:
    def call(_method: str, _ref: str) -> None:
        raise ApiError(["HANDLE_INVALID", "host", "removed"])

    with pytest.raises(ApiError, match="HANDLE_INVALID"):
        ensure_destroyed(call, "VDI", "disk")
