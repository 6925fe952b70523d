"""The package refuses to replace a build before 0.2.0 on a machine that is in a pool."""

import os
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from tests.source_files import ROOT
from vmpool.machine.config.plan import FIRST_PLAN_FORMAT, new_plan

pytestmark = pytest.mark.skipif(shutil.which("dpkg") is None, reason="needs dpkg")
PLAN, AGENT = "etc/vmpool/plan.json", "etc/vmpool/agent.toml"
CLONE = "opt/vmpool/.venv/lib/python3.11/site-packages/vmpool-{}.dist-info/METADATA"
EARLIER, CURRENT = "0.2.0~dev0+debian12", "0.2.0+debian12"
CURRENT_PLAN = msgspec.json.format(msgspec.json.encode(new_plan("lab", 1))).decode()
EARLIER_PLAN = f'{{"pool": "lab", "format": {FIRST_PLAN_FORMAT - 1}}}'


@pytest.mark.parametrize(
    ("previous", "files", "is_refused"),
    [
        pytest.param(EARLIER, {PLAN: EARLIER_PLAN}, True, id="earlier pool"),
        pytest.param("", {PLAN: EARLIER_PLAN}, True, id="earlier pool from a clone"),
        pytest.param("", {PLAN: '{"pool": "lab"}'}, True, id="plan without a format"),
        pytest.param(EARLIER, {AGENT: ""}, True, id="earlier manual configuration"),
        pytest.param("", {AGENT: "", CLONE.format("0.1.0"): ""}, True, id="earlier clone"),
        pytest.param("", {AGENT: "", CLONE.format("0.2.0.dev0"): ""}, True, id="development clone"),
        pytest.param("", {}, False, id="first installation"),
        pytest.param(EARLIER, {}, False, id="earlier package without a pool"),
        pytest.param(CURRENT, {PLAN: CURRENT_PLAN, AGENT: ""}, False, id="current pool"),
        pytest.param(CURRENT, {AGENT: ""}, False, id="current manual configuration"),
        pytest.param("", {AGENT: "", CLONE.format("0.2.0"): ""}, False, id="current clone"),
    ],
)
def test_only_the_pool_of_an_earlier_build_prevents_the_installation(
    tmp_path: Path, previous: str, files: dict[str, str], *, is_refused: bool
) -> None:
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    arguments = ["upgrade", previous, CURRENT] if previous else ["install"]
    result = subprocess.run(
        [str(ROOT / "deploy/package/preinst"), *arguments],
        env={**os.environ, "DPKG_ROOT": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, "upgrade.md" in result.stderr) == (int(is_refused), is_refused)
