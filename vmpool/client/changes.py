"""Collects the changes of one command, which the pool then makes as a whole or not at all."""

import json
from dataclasses import dataclass, field
from typing import Any

from shared.xenapi.methods import APPLY_CHANGES, RESULT_PREFIX
from vmpool.client.pool_client import PoolClient


@dataclass(slots=True)
class Changes:
    """The parameters of pool.apply_changes. With `force`, a VM may become unable to start."""

    force: bool = False
    _calls: list[str] = field(default_factory=list)
    _expected: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, method: str, *parameters: Any) -> str:
        """Add a call, and return the reference by which later calls can name its new object."""
        self._calls.append(json.dumps([method, *parameters]))
        return f"{RESULT_PREFIX}{len(self._calls) - 1}"

    def set_key(self, class_name: str, ref: str, path: str, value: str) -> None:
        """Set or replace the entry `path`, such as other_config:folder. "" removes the entry."""
        name, _, key = path.partition(":")
        if value:
            self.add(f"{class_name}.add_to_{name}", ref, key, value)
        else:
            self.add(f"{class_name}.remove_from_{name}", ref, key)

    def expect(self, class_name: str, ref: str, path: str, value: Any) -> None:
        """Make the changes depend on a field or entry that the command has read. None is absent."""
        self._expected.append(json.dumps([class_name, ref, path, value]))

    @property
    def call(self) -> tuple[str, list[str], list[str], bool]:
        """The method and its parameters, for a caller that runs them as a task."""
        return APPLY_CHANGES, self._calls, self._expected, self.force

    def apply(self, client: PoolClient) -> None:
        """Send the changes, if there are any, and wait for their result."""
        if self:
            client.call(*self.call)
