"""Runs pytest inside the sandbox, and reports each test as a line of JSON on standard output.

    python -m tests.mutants.recorder REQUEST_FILE

The request has the test `files`, and either the node IDs of the `tests` to run, in that order, or a
`pattern` that selects them. The lines that each test runs in the `traced` files are reported too.
"""

import json
import os
import re
import sys
from collections import defaultdict
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

# The project is read-only, and the other plugins only take time to import.
OPTIONS: Final = (
    *("--exitfirst", "--quiet", "--assert=plain", "--tb=native", "-pno:cacheprovider"),
    *("--disable-plugin-autoload", "-pasyncio", "-ptimeout", "-phypothesispytest"),
)


class Recorder:
    def __init__(self, request: dict[str, Any]) -> None:
        self._request = request
        self._output = os.dup(sys.stdout.fileno())
        self._coverage: Any = None

    def send(self, **event: object) -> None:
        with open(self._output, "w", closefd=False) as output:
            output.write(f"\n{json.dumps(event)}\n")

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        if "tests" in self._request:
            by_id = {item.nodeid: item for item in items}
            items[:] = [by_id[test] for test in self._request["tests"] if test in by_id]
        else:
            items[:] = [item for item in items if re.match(self._request["pattern"], item.nodeid)]

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.send(failed=report.longreprtext[-2000:], errors=[])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        if not (traced := self._request.get("traced")):
            return (yield)
        import coverage

        self._coverage = coverage.Coverage(data_file=None, include=traced, config_file=False)
        self._coverage.set_option("run:disable_warnings", ["no-data-collected"])
        self._coverage.set_option("run:core", "ctrace")  # The other core cannot switch contexts.
        with self._coverage.collect():
            result = yield
        data = self._coverage.get_data()
        lines: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
        for file in traced:
            for line, tests in data.contexts_by_lineno(str(Path(file).absolute())).items():
                for test in tests:
                    lines[test].setdefault(file, []).append(line)
        self.send(lines=lines)
        return result

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        if self._coverage:
            self._coverage.switch_context(nodeid)
        self.send(started=nodeid)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            errors = list(_error_types(call.excinfo.value)) if call.excinfo else []
            self.send(failed=report.longreprtext[-2000:], errors=errors)
        elif report.skipped:
            self.send(skipped=str(call.excinfo.value) if call.excinfo else "")
        else:
            self.send(seconds=report.duration)
        return report


def _error_types(error: BaseException) -> Iterator[str]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _error_types(each)
    else:
        yield type(error).__name__


if __name__ == "__main__":
    os.environ["HYPOTHESIS_STORAGE_DIRECTORY"] = "/tmp/hypothesis"
    request = json.loads(Path(sys.argv[1]).read_bytes())
    recorder = Recorder(request)
    recorder.send(exit_code=int(pytest.main([*OPTIONS, *request["files"]], plugins=[recorder])))
