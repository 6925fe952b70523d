"""Ansible, xen-api and Prometheus work with a pool of three masters, and verify its certificates."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import httpx
import pytest

from tests.e2e.sdk.devices import an_sr
from tests.source_files import ROOT
from tests.support.cli import vmpool_on
from tests.support.cluster import PASSWORD, USER, RunningCluster, running_cluster
from tests.support.guides import parse_blocks, read_guide
from tests.support.parallel import free_port
from tests.support.pool import WAIT_TIMEOUT_S, until
from vmpool.machine.config.machine_files import CA_FILE

pytestmark = pytest.mark.nightly
HERE: Final = Path(__file__).parent
MONITORING: Final = ROOT / "deploy/monitoring"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningCluster]:
    """Each master's machine is a host.

    xen-api replaces the address of `pool.master` with the leader's. The pool allows for that, except
    on loopback, where it assumes that a host listens on all addresses. These hosts do not.
    """
    with running_cluster(tmp_path_factory.mktemp("clients"), hosts=3) as running:
        with running.session() as xenapi:
            sr = an_sr(xenapi, str(tmp_path_factory.mktemp("sr")), "file")
            xenapi.pool.set_default_SR(xenapi.pool.get_all()[0], sr)
        yield running


def installed(name: str) -> str:
    path = Path(sys.prefix, name)
    assert path.exists(), f"{path} is missing: run deploy/setup.sh --for-clients"
    return str(path)


def ca_file(cluster: RunningCluster) -> str:
    return str(cluster.config("master1").with_name(CA_FILE.name))


def leader_url(cluster: RunningCluster) -> str:
    return f"https://{cluster.addresses[cluster.wait_for_leader()]}"


def documented_yaml(guide: str, heading: str, replacements: Mapping[str, str]) -> str:
    """Return the YAML block of a guide's section, with the test's addresses and paths."""
    blocks = parse_blocks(read_guide(guide))
    (text,) = (x.text for x in blocks if (x.heading, x.language) == (heading, "yaml"))
    for old, new in replacements.items():
        assert old in text
        text = text.replace(old, new)
    return text


def run(*argv: str | Path, **environment: str) -> str:
    done = subprocess.run(
        argv,
        env={"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_playbook(cluster: RunningCluster, playbook: Path, **variables: str) -> None:
    run(
        installed("bin/ansible-playbook"),
        playbook,
        f"--extra-vars={json.dumps(variables)}",
        HOME=str(cluster.data),
        ANSIBLE_REMOTE_TMP=str(cluster.data / "ansible"),
        SSL_CERT_FILE=ca_file(cluster),
        XENSERVER_HOST=leader_url(cluster),
        XENSERVER_USER=USER,
        XENSERVER_PASSWORD=PASSWORD,
    )


def test_the_documented_playbook_starts_a_vm(cluster: RunningCluster, tmp_path: Path) -> None:
    etc = str(cluster.config("master1").parent)
    own = {"https://n1.example": leader_url(cluster), "/etc/vmpool": etc}
    playbook = tmp_path / "playbook.yml"
    playbook.write_text(documented_yaml("connect-clients.md", "Ansible", own))
    run_playbook(cluster, playbook)
    with cluster.session() as xenapi:
        assert xenapi.VM.get_power_state(*xenapi.VM.get_by_name_label("web-3")) == "Running"


def test_ansible_creates_changes_and_removes_a_vm(cluster: RunningCluster) -> None:
    with cluster.session() as xenapi:
        network = xenapi.network.get_name_label(xenapi.network.get_all()[0])
    run_playbook(cluster, HERE / "life_cycle.yml", network=network)
    with cluster.session() as xenapi:
        assert xenapi.VM.get_by_name_label("db") == xenapi.VDI.get_by_name_label("data") == []


def test_xen_api_manages_a_vm_and_follows_its_events(cluster: RunningCluster) -> None:
    output = run(
        shutil.which("node", path=f"{sys.prefix}/bin") or "node",
        *(HERE / "life_cycle.cjs", leader_url(cluster), USER, PASSWORD),
        NODE_PATH=installed("xen-api/node_modules"),
        NODE_EXTRA_CA_CERTS=ca_file(cluster),
    )
    assert "finished" in output


@pytest.fixture
def prometheus(cluster: RunningCluster, tmp_path: Path) -> Iterator[httpx.Client]:
    """A client of a Prometheus server with the documented configuration and the alerting rules."""
    token = vmpool_on(cluster, "token", "create", "prometheus", "--role=read-only", "--expires=1d")
    (tmp_path / "vmpool-token").write_text(token)
    (tmp_path / "vmpool-cacert.pem").symlink_to(ca_file(cluster))
    own = {f"192.0.2.{n}": address for n, address in enumerate(cluster.addresses.values(), start=1)}
    own["/etc/prometheus"] = str(tmp_path)
    (tmp_path / "prometheus.yml").write_text(
        "global: {scrape_interval: 5s, evaluation_interval: 5s}\n"
        f"rule_files: [{MONITORING / 'alerts.yml'}]\n"
        + documented_yaml("monitoring.md", "Prometheus and Grafana", own)
    )
    address = f"127.0.0.1:{free_port()}"
    argv = [installed("prometheus/usr/bin/prometheus"), f"--web.listen-address={address}"]
    argv += [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]
    with (
        subprocess.Popen(argv) as server,
        httpx.Client(base_url=f"http://{address}", timeout=WAIT_TIMEOUT_S) as client,
    ):

        def is_ready() -> bool:
            assert server.poll() is None, "Prometheus has exited"
            with suppress(httpx.ConnectError):
                return client.get("/-/ready").is_success
            return False

        try:
            until(is_ready, what="Prometheus is ready")
            yield client
        finally:
            server.kill()


def dashboard_queries() -> Iterator[str]:
    """Yield the queries of the dashboard's variables, and those of its panels with "All" chosen."""
    board = json.loads((MONITORING / "grafana.json").read_text())
    variables = [x for x in board["templating"]["list"] if x["type"] == "query"]
    for variable in variables:
        metric, label = variable["query"].removeprefix("label_values(").rstrip(")").split(", ")
        yield f'{metric}{{{label}!=""}}'
    for query in (x["expr"] for panel in board["panels"] for x in panel.get("targets", ())):
        text = query
        for variable in variables:
            text = text.replace(f"${variable['name']}", variable["allValue"])
        yield text


def test_prometheus_has_data_for_every_dashboard_query(
    cluster: RunningCluster, prometheus: httpx.Client
) -> None:
    def fetch(path: str, member: str, **parameters: str) -> Any:
        response = prometheus.get(f"/api/v1/{path}", params=parameters)
        return response.raise_for_status().json()["data"][member]

    vmpool_on(cluster, "vm", "create", "watched", "--memory=256MiB", "--disk=64MiB")
    vmpool_on(cluster, "vm", "start", "watched")
    for query in (
        "sum(up) == 3",
        "vmpool_sr_used_bytes < vmpool_sr_size_bytes",
        'sum(vmpool_host_state{state="live"}) == 3',
        'vmpool_vm_power_state{vm="watched", state="Running"}',
        'vmpool_vm_disk_requests_per_second{device="xvda"}',
        'vmpool_vm_disk_latency_seconds{device="xvda"}',
        *dashboard_queries(),
    ):
        until(partial(fetch, "query", "result", query=query), what=f"{query} has data")
    until(
        lambda: {x["health"] for each in fetch("rules", "groups") for x in each["rules"]} == {"ok"},
        what="all alerting rules are evaluated",
    )
