"""Creates VMs with `VM.install`, and uploads the content of their disks.

The pool completes a VM or removes all its parts, so this module has nothing to undo. After a local
error it cancels the installation's task. If the client dies, the pool completes the VM, or gives it
up if an upload is missing.

A leader change fails the task, which ends only after the pool has removed its objects. Only that
result starts another installation, so a request never creates two VMs.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Event, Thread
from typing import Any, Final

from shared.xenapi.installation import (
    COUNTERPART_PREFIX,
    UPLOAD_IDLE_TIMEOUT_S,
    UPLOADS_COMPLETE_KEY,
    UPLOADS_KEY,
)
from vmpool.client.errors import ApiError, ClientError, Interrupted, is_leader_unavailable
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Notice, Progress
from vmpool.client.retry import LEADER_CHANGES_MAX, retry_on_leader_change
from vmpool.client.tasks import run_task, start_task, wait_for_task

LEADER_CHANGED: Final = "INSTALLATION_INTERRUPTED"
POLL_INTERVAL_S: Final = 0.1
KEEPALIVE_INTERVAL_S: Final = UPLOAD_IDLE_TIMEOUT_S / 3


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Installation:
    """The parameters of `VM.install` for one VM.

    The values in `disks`, `vifs` and `options` are sent as strings, and omitted if they are false.

    Attributes:
        upload: Fills the disks whose source is an upload. It receives the references of the task
            and of these disks, and is called again with new ones after a leader change.
    """

    record: Mapping[str, Any]
    template: str = NULL
    disks: Sequence[Mapping[str, object]] = ()
    cds: Sequence[str] = ()
    vifs: Sequence[Mapping[str, object]] = ()
    options: Mapping[str, object] = field(default_factory=dict)
    cloud_init: Mapping[str, str] = field(default_factory=dict)
    ovf_properties: Mapping[str, str] = field(default_factory=dict, repr=False)
    upload: Callable[[str, list[str]], None] | None = None

    @property
    def name(self) -> str:
        """The name of the new VM."""
        return str(self.record["name_label"])

    @property
    def parameters(self) -> tuple[object, ...]:
        """The parameters in the order and the format of the API."""
        disks, vifs = [*map(_string_map, self.disks)], [*map(_string_map, self.vifs)]
        options = _string_map(self.options)
        given = self.template, self.record, disks, self.cds, vifs, options, self.cloud_init
        return (*given, self.ovf_properties) if self.ovf_properties else given


def _string_map(entries: Mapping[str, object]) -> dict[str, str]:
    # An empty name still describes a foreign network.
    given = {key: x for key, x in entries.items() if x or key.startswith(COUNTERPART_PREFIX)}
    return {key: "true" if x is True else str(x) for key, x in given.items()}


def install_vms(client: PoolClient, progress: Progress, *installations: Installation) -> list[str]:
    """Create halted VMs, and return their references.

    No VM is completed before the uploads of all VMs have succeeded. An installation that a leader
    change has failed is repeated, up to LEADER_CHANGES_MAX times.

    Raises:
        ApiError: The pool has refused an installation, or it has failed.
        Interrupted: The user pressed Ctrl-C. The unfinished installations have been cancelled.
        Unreachable: The pool has no leader. The next one removes the unfinished VMs.
    """
    run = _Run(client, progress, installations)
    try:
        for _ in range(LEADER_CHANGES_MAX):
            try:
                return run.attempt()
            except ApiError as error:
                if error.code != LEADER_CHANGED:
                    raise
                progress.notify("The leader has changed, so the installation starts again.")
        return run.attempt()
    except KeyboardInterrupt:
        raise Interrupted("the installation was interrupted, and leaves no partial VM") from None
    finally:
        if run.remaining:
            for each in run.vms:
                progress.notify(
                    f"Only some VMs were created, including {each.name}.", Notice.WARNING
                )


def download_image(
    client: PoolClient, progress: Progress, name: str, *, sr: str = "", refresh: bool = False
) -> str:
    """Return the template of a catalog image, which the pool downloads if necessary.

    A download that a leader change has failed is repeated, up to LEADER_CHANGES_MAX times.

    Raises:
        ApiError: The pool has refused the download, or it has failed.
        Interrupted: The user pressed Ctrl-C. The download continues.
    """
    call = ("VM.download_image", name, sr or NULL, refresh)
    attempt = partial(run_task, client, progress, *call, label=f"Downloading {name}")
    for _ in range(LEADER_CHANGES_MAX):
        try:
            return attempt().value
        except ApiError as error:
            if error.code != LEADER_CHANGED:
                raise
            progress.notify("The leader has changed, so the download starts again.")
    return attempt().value


class _Run:
    """The attempts to install a list of VMs.

    Attributes:
        vms: The references of the complete VMs.
    """

    def __init__(
        self, client: PoolClient, progress: Progress, installations: Sequence[Installation]
    ) -> None:
        self._client, self._progress, self._installations = client, progress, installations
        self._tasks: dict[Installation, str] = {}
        self.vms: dict[Installation, str] = {}

    @property
    def remaining(self) -> list[Installation]:
        """The installations that have not succeeded yet."""
        return [each for each in self._installations if each not in self.vms]

    def attempt(self) -> list[str]:
        """Install the remaining VMs under new tasks, and return the references of all VMs.

        An error is raised only after these tasks have ended, unless the pool has no leader.
        """
        try:
            self._upload_all()
            for each in self.remaining:
                if each not in self._tasks:
                    self._start(each)
                self._finish(each)
        except ClientError as error:
            cause = self._cancel_all()
            if cause is not None and not isinstance(error, Interrupted):
                raise cause from error
            if self.remaining:  # Otherwise, only a response was lost.
                raise
        except BaseException:
            self._client.disconnect()  # Ctrl-C may have left a response unread.
            self._cancel_all()
            if self.remaining:
                raise
        return [self.vms[each] for each in self._installations]

    def _start(self, installation: Installation) -> str:
        self._tasks[installation] = start_task(self._client, "VM.install", *installation.parameters)
        return self._tasks[installation]

    def _upload_all(self) -> None:
        """Start each installation that has uploads, run these, and then confirm them all."""
        with self._keeping_alive():
            for each in self.remaining:
                if each.upload is not None:
                    task = self._start(each)
                    each.upload(task, self._await_disks(each))
        for task in self._tasks.values():
            self._client.call("task.add_to_other_config", task, UPLOADS_COMPLETE_KEY, "true")

    def _await_disks(self, installation: Installation) -> list[str]:
        """Return the disks to upload once the pool expects them, or raise the task's error."""
        with self._progress.track_task(f"Preparing {installation.name}") as meter:
            while True:
                task = self._client.call("task.get_record", self._tasks[installation])
                if task["status"] != "pending":
                    break
                if UPLOADS_KEY in task["other_config"]:
                    return str(task["other_config"][UPLOADS_KEY]).split()
                meter(float(task["progress"]))
                time.sleep(POLL_INTERVAL_S)
        self._finish(installation)
        raise AssertionError("an installation cannot succeed before its uploads")

    def _finish(self, installation: Installation) -> None:
        """Wait for the end of an installation's task, and store its VM or raise its error."""
        with self._progress.track_task(f"Creating {installation.name}") as meter:
            result = wait_for_task(self._client, self._tasks[installation], meter)
        self.vms[installation] = result.value
        del self._tasks[installation]

    def _cancel_all(self) -> ApiError | None:
        """Cancel the tasks, and wait for their ends.

        Returns:
            The error of a task that a leader change or another user has ended, if there is one.
        """
        causes = [cause for each in [*self._tasks] if (cause := self._cancel(each))]
        self._tasks.clear()
        return causes[0] if causes else None

    def _cancel(self, installation: Installation) -> ApiError | None:
        task, was_pending = self._tasks[installation], False

        def cancel() -> None:
            nonlocal was_pending
            if self._client.call("task.get_status", task) == "pending":
                was_pending = True
                self._client.call("task.cancel", task)

        try:
            retry_on_leader_change(self._client, cancel, self._progress.notify)
        except ApiError as error:
            if is_leader_unavailable(error):
                raise
            if error.code == "HANDLE_INVALID":  # The task's error has been raised already.
                return None
        try:
            self._finish(installation)
        except ApiError as error:
            if is_leader_unavailable(error):
                raise
            if error.code == LEADER_CHANGED or (error.code == "TASK_CANCELLED" and not was_pending):
                return error
        return None

    @contextmanager
    def _keeping_alive(self) -> Iterator[None]:
        """Tell the pool that this client is alive, for example while it unpacks the next disk."""
        has_ended = Event()

        def keep_alive() -> None:
            while not has_ended.wait(KEEPALIVE_INTERVAL_S):
                for task in [*self._tasks.values()]:
                    with suppress(ClientError):
                        share = self._client.call("task.get_progress", task)
                        self._client.call("task.set_progress", task, share)

        thread = Thread(target=keep_alive, daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
