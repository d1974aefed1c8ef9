"""Runs the tests of Ceph's s3-tests (github.com/ceph/s3-tests, commit 8f0ae7b) that suite.tsv names, and counts them by group.

Usage: KV=target/release/kv python client/s3/tests/suite.py CHECKOUT [PYTEST OPTIONS]

The checkout's requirements must be installed. The groups in suite.tsv are model-labelled.
"""

import configparser
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit
from xml.etree import ElementTree

from harness import EVERYTHING, Site

GOAL = 438
checkout = Path(sys.argv[1]).resolve()
rows = [line.split("\t") for line in Path(__file__).with_name("suite.tsv").read_text().splitlines()[1:]]
with Site() as site:
    site.cluster().require_encryption()
    port = urlsplit(site.gateway("--public-acls", "--lifecycle-day", "2s")["endpoint"]).port
    config = configparser.RawConfigParser({"host": "127.0.0.1", "port": port, "is_secure": False})
    config["fixtures"] = {"bucket prefix": "suite-{random}-"}
    for user in ["s3 main", "s3 alt", "s3 tenant", "iam", "iam root", "iam alt root"]:
        key = site.new_key(f"{EVERYTHING},unlock")
        config[user] = dict.fromkeys(["display_name", "user_id", "email", "tenant", "account_id"], "kvorum")
        config[user].update(
            access_key=key["access_key"], secret_key=key["secret_key"], api_name="us-east-1", lc_debug_interval="2"
        )
    with (site.dir / "suite.conf").open("w") as file:
        config.write(file)
    sources = {
        path: path.read_text()
        for path in (checkout / "s3tests/functional" / name for name in ("test_s3.py", "test_headers.py"))
    }
    tests = [
        f"{path}::{name}"
        for _, name, _ in rows
        for path, text in sources.items()
        if f"\ndef {name.partition('[')[0]}(" in text
    ]
    site.run(
        sys.executable,
        "-m",
        "pytest",
        "--junit-xml=results.xml",
        "--tb=short",
        *sys.argv[2:],
        *tests,
        exits=None,
        S3TEST_CONF="suite.conf",
    )
    results = {
        case.get("name"): case.find("*") for case in ElementTree.parse(site.dir / "results.xml").iter("testcase")
    }

for name, fault in results.items():
    if fault is not None:
        print(f"{fault.tag} {name}: {' '.join(fault.get('message', '').split())[:220]}")
total = Counter(group for group, _, _ in rows)
peer = Counter(group for group, _, result in rows if result == "pass")
ours = Counter(group for group, name, _ in rows if results.get(name, "not run") is None)
for group, count in total.items():
    print(f"{group:18} {ours[group]:3} of {count:3}; SeaweedFS {peer[group]:3}")
print(f"{ours.total()} of {len(rows)} pass; groups behind SeaweedFS: {', '.join(peer - ours) or 'none'}")
sys.exit(ours.total() < GOAL or bool(peer - ours))
