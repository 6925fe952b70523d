"""Reads the Prometheus metrics of a running master."""

import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from tests.support.pool import RunningPool


def measured(pool: RunningPool, name: str, **labels: str) -> float:
    with urllib.request.urlopen(f"{pool.server}/metrics") as page:
        families = text_string_to_metric_families(page.read().decode())
    samples = [sample for family in families for sample in family.samples]
    return sum(sample.value for sample in samples if (sample.name, sample.labels) == (name, labels))
