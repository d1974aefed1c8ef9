"""The metrics of gateways and mirrors, against the manual and the alerts."""

import re
import urllib.request
from pathlib import Path

from harness import client, metrics

DOCS = Path(__file__).parents[2] / "docs"


def families(address):
    with urllib.request.urlopen(f"{address}/metrics") as page:
        return set(re.findall(r"(?m)^# TYPE (\w+)", page.read().decode()))


def named(file, prefix):
    return set(re.findall(rf"{prefix}\w+", (DOCS / file).read_text()))


def test_the_manual_and_the_alerts_name_the_metrics_of_a_mirror(cluster):
    source, target = cluster(1), cluster(1)
    served = families(source.start("mirror", *target.as_target(), "--admin", "127.0.0.1:0")["admin"])
    assert named("reference/metrics.md", "kvorum_mirror_") == served
    assert set() < named("monitoring/alerts.yml", "kvorum_mirror_") <= served


def test_a_gateway_counts_requests_in_the_metrics_that_the_manual_names(cluster):
    site = cluster(1)
    gateway = site.gateway()
    for _ in range(2):
        client(gateway["endpoint"], site.key).list_buckets()
    assert named("reference/metrics.md", "kvorum_s3_") == families(gateway["admin"])
    values = metrics(gateway["admin"])
    assert values['kvorum_s3_requests_total{call="ListBuckets",status="200"}'] == 2
    for bound in "60", "+Inf":
        assert values[f'kvorum_s3_request_seconds_bucket{{call="ListBuckets",le="{bound}"}}'] == 2
