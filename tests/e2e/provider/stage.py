"""A simulated pool for the provider's tests, and resources that are applied without OpenTofu."""

import hashlib
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from threading import Event
from typing import Any, Final

from tests.source_files import ROOT
from tests.support.cli import cluster_options, vmpool_on
from tests.support.cluster import RunningCluster, running_cluster
from tests.support.image_mirror import Mirror, serving_mirror
from tests.support.pool import until
from vmpool.client.settings import GlobalOptions, resolve_target
from vmpool.provider import lifecycle
from vmpool.provider.schema import State, validate
from vmpool.provider.session import Session

CONTENT: Final = b"boot".ljust(1 << 20, b"x")
CHECKSUM: Final = hashlib.sha256(CONTENT).hexdigest()
CLASSES: Final = ("VM", "VDI", "VBD", "VIF", "network", "VLAN")


@dataclass
class Stage:
    """A cluster whose two hosts have only local SRs, named like the hosts.

    `file` is an image with CONTENT, and the mirror has the catalog's debian-13.
    """

    cluster: RunningCluster
    mirror: Mirror
    file: Path
    crash_file: Path
    admin: Session = field(init=False)

    def __post_init__(self) -> None:
        self.admin = Session(resolve_target(GlobalOptions(**self.login)), Event())

    @property
    def login(self) -> dict[str, Any]:
        """The provider's arguments for a pool-admin."""
        values = cluster_options(self.cluster)[1::2]
        return dict(zip(("server", "password_file", "ca_file"), values, strict=True))

    def publish(self, name: str, size: str = "1M") -> Path:
        """Put an empty catalog image on the mirror, and return its path."""
        path = self.file.with_suffix(".qcow2")
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", path, size], check=True)
        return self.mirror.publish(name, path.read_bytes())

    def cli(self, *words: str) -> str:
        return vmpool_on(self.cluster, *words).strip()

    @contextmanager
    def token_session(self, *options: str) -> Iterator[Session]:
        """Yield the session of a new token."""
        token = self.cli("token", "create", *options)
        session = Session(replace(self.admin.target, password=token), Event())
        try:
            yield session
        finally:
            session.logout()

    def uuid(self, class_name: str, name: str) -> str:
        (ref,) = self.admin.call(f"{class_name}.get_by_name_label", name)
        return str(self.admin.call(f"{class_name}.get_uuid", ref))

    def record(self, uuid: str) -> Any:
        return self.admin.call("VM.get_record", self.admin.ref("VM", uuid))

    def census(self) -> Counter[str]:
        """Count the objects by class, without the base images that the pool deletes later."""
        records = (
            (x, r) for x in CLASSES for r in self.admin.call(f"{x}.get_all_records").values()
        )
        return Counter(name for name, record in records if name != "VDI" or record["managed"])

    def await_census(self, expected: Counter[str]) -> None:
        until(
            lambda: self.census() == expected,
            what=f"{self.census()} becomes {expected}",
        )


@contextmanager
def running_stage(directory: Path, *, masters: int) -> Iterator[Stage]:
    """Run a stage whose masters have crash points."""
    catalog, crash_file = directory / "images.toml", directory / "crash"
    variables = [f"VMPOOL_MASTER_IMAGE_CATALOG_FILE={catalog}", f"VMPOOL_CRASH_FILE={crash_file}"]

    def prepare(cluster: RunningCluster) -> None:
        for name in cluster.addresses:
            hooks = f"PYTHONPATH={ROOT}/tests/support/crash:{ROOT}"
            cluster.parts[name].argv[:0] = ["env", hooks, *variables]

    with (
        serving_mirror(directory / "mirror") as mirror,
        running_cluster(directory / "c", masters=masters, hosts=2, prepare=prepare) as cluster,
    ):
        catalog.write_text(mirror.catalog())
        (file := directory / "disk.raw").write_bytes(CONTENT)
        stage = Stage(cluster, mirror, file, crash_file)
        stage.publish("debian-13")
        try:
            for name in ("host2", "host1"):
                host = stage.admin.ref("host", cluster.host_uuids[name])
                settings = ({"location": str(directory / name)}, "0", name, "", "file", "user")
                sr = stage.admin.run("SR.create", host, *settings, False, {})
                stage.admin.call("pool.set_default_SR", *stage.admin.call("pool.get_all"), sr)
            yield stage
        finally:
            stage.admin.disconnect()


class Managed:
    """One resource, with the sequence of calls that OpenTofu makes."""

    def __init__(self, session: Session, kind: str, **config: Any) -> None:
        self.session, self.resource = session, lifecycle.RESOURCES[f"vmpool_{kind}"]
        self.config, self.state = config, State()

    @property
    def id(self) -> str:
        return str(self.state["id"])

    def plan(self, **changes: Any) -> State:
        """Refresh the state, and return the plan with these changes, which replaces nothing."""
        validate(self.resource.attributes, config := self.config | changes)
        self.state = self.state and lifecycle.refresh(self.session, self.resource, self.state)
        plan, replacing = lifecycle.plan_change(self.session, self.resource, self.state, config)
        assert not replacing
        return plan

    def apply(self, **changes: Any) -> Managed:
        """Change the configuration and apply it. The next plan must be empty."""
        self.config |= changes
        if (plan := self.plan()) != self.state:
            lifecycle.apply_change(self.session, self.resource, self.state, plan)
        self.assert_empty_plan()
        return self

    def assert_empty_plan(self, **changes: Any) -> None:
        assert self.plan(**changes) == self.state

    def adopt(self, uuid: str) -> None:
        self.state = lifecycle.import_object(self.session, self.resource, uuid)

    def destroy(self) -> None:
        lifecycle.apply_change(self.session, self.resource, self.state, {})
