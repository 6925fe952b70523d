"""The package refuses to replace a version before 0.3.0 on a machine that is in a pool."""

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
EARLIER, FIRST, CURRENT = "0.2.0~dev0+debian12", "0.2.0+debian12", "0.3.0+debian12"
NEW_POOL, VIA_0_3_0 = "move the VMs to a new pool", "Install vmpool 0.3.0"
CURRENT_PLAN = msgspec.json.format(msgspec.json.encode(new_plan("lab", 1))).decode()
EARLIER_PLAN = f'{{"pool": "lab", "format": {FIRST_PLAN_FORMAT - 1}}}'


@pytest.mark.parametrize(
    ("previous", "files", "advice"),
    [
        pytest.param(EARLIER, {PLAN: EARLIER_PLAN}, NEW_POOL, id="earlier pool"),
        pytest.param("", {PLAN: EARLIER_PLAN}, NEW_POOL, id="earlier pool from a clone"),
        pytest.param("", {PLAN: '{"pool": "lab"}'}, NEW_POOL, id="plan without a format"),
        pytest.param(EARLIER, {AGENT: ""}, NEW_POOL, id="earlier manual configuration"),
        pytest.param("", {AGENT: "", CLONE.format("0.1.0"): ""}, NEW_POOL, id="earlier clone"),
        pytest.param(
            "", {AGENT: "", CLONE.format("0.2.0.dev0"): ""}, NEW_POOL, id="development clone"
        ),
        pytest.param(FIRST, {PLAN: CURRENT_PLAN}, VIA_0_3_0, id="0.2.0"),
        pytest.param(FIRST, {AGENT: ""}, VIA_0_3_0, id="0.2.0 with a manual configuration"),
        pytest.param("", {AGENT: "", CLONE.format("0.2.0"): ""}, VIA_0_3_0, id="clone of 0.2.0"),
        pytest.param(FIRST, {}, "", id="0.2.0 without a pool"),
        pytest.param("", {}, "", id="first installation"),
        pytest.param(EARLIER, {}, "", id="earlier package without a pool"),
        pytest.param(CURRENT, {PLAN: CURRENT_PLAN, AGENT: ""}, "", id="current pool"),
        pytest.param(CURRENT, {AGENT: ""}, "", id="current manual configuration"),
        pytest.param("", {AGENT: "", CLONE.format("0.3.0"): ""}, "", id="current clone"),
    ],
)
def test_only_the_pool_of_an_earlier_version_prevents_the_installation(
    tmp_path: Path, previous: str, files: dict[str, str], advice: str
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
    assert (result.returncode, bool(result.stderr)) == (int(bool(advice)), bool(advice))
    assert advice in result.stderr
