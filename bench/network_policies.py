"""Measures the leader's steps after a change of a security group that every VIF has.

Usage: python -m bench.network_policies [--size 100/5000]
"""

import argparse
import gc
import time
from collections.abc import Callable
from functools import partial
from itertools import batched
from typing import Final

from rich.console import Console

from bench.placement import commit
from bench.results import BenchmarkResult, results_table
from bench.scale.pools import add_size_option, cached_pool
from pool_master.core.log import events as ev
from pool_master.core.log.network_events import SecurityGroupCreated
from pool_master.core.networks.policy import policy_response
from pool_master.core.networks.security_groups import set_rules
from pool_master.core.state.security_group import SecurityGroupConfig
from pool_master.shell.hosts.network_policies import HOSTS_PER_SLICE
from shared.protocol.codec import encode
from shared.xenapi.refs import HostRef, SecurityGroupRef

GROUP: Final = SecurityGroupRef("OpaqueRef:web")
STEP_GOAL_MS: Final = 300.0


def _step(name: str, *steps: Callable[[], object]) -> BenchmarkResult:
    times = []
    for step in steps:
        began = time.process_time()
        step()
        times.append(time.process_time() - began)
    return BenchmarkResult(name=name, value=1_000 * max(times), unit="ms", goal=STEP_GOAL_MS)


def main() -> None:
    """Print the longest step of each kind."""
    parser = argparse.ArgumentParser(description=__doc__)
    add_size_option(parser)
    pool = cached_pool(parser.parse_args().size)
    vifs = [x.ref for x in pool.vifs.values() if not pool.vms[x.config.VM].is_a_snapshot]
    assign = partial(ev.FieldSet, object_class="VIF", field="security_groups", value=("web",))
    created = SecurityGroupCreated(
        group=GROUP, uuid="web", config=SecurityGroupConfig(name_label="web")
    )
    commit(pool, created, *(assign(ref=ref) for ref in vifs))
    gc.freeze()

    def answer(hosts: tuple[HostRef, ...]) -> list[bytes]:
        return [encode(policy_response(pool, host, ())) for host in hosts]

    slices = [partial(answer, x) for x in batched(pool.hosts, HOSTS_PER_SLICE, strict=False)]
    rules = tuple(f"in tcp {port} from 10.{port}.0.0/16" for port in range(1, 201))
    results = [
        _step("the policies of a new leader", *slices),
        _step(
            f"200 new rules for {len(vifs)} VIFs",
            lambda: commit(pool, *set_rules(pool.security_groups[GROUP], rules)),
        ),
        _step("the policies after that", *slices),
    ]
    Console().print(results_table(results))


if __name__ == "__main__":
    main()
