"""Locks, policies, quotas and required encryption beside release 2c35ca4.

Usage: OLD_KV=PATH KV=target/release/kv PYTHONPATH=client/s3/tests python -m pytest tests/backup/old_release.py
"""

import json
import os

from deployment import Deployment
from harness import EVERYTHING, KV, client, code, until

OLD_KV = os.environ["OLD_KV"]
DENY = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::vault/*"}


def upgrade(site, name):
    site.stop_node(name)
    site.start_node(name)
    until(site.is_healthy, 300)


def test_a_mixed_cluster_refuses_each_feature_and_an_old_gateway_serves_no_policy():
    with Deployment(OLD_KV).deploy() as site:
        key = site.new_key(EVERYTHING)
        old = client(site.gateway()["endpoint"], key)
        old.create_bucket(Bucket="vault")
        old.put_object(Bucket="vault", Key="key", Body=b"v")

        site.binary = KV
        for name in "n1", "n2":
            upgrade(site, name)
        for command in [
            "bucket set vault --object-lock",
            "bucket quota vault --versions 5",
            "bucket usage",
            "cluster require-encryption --yes",
        ]:
            assert b"n3" in site.run(KV, *command.split(), exits=5).stderr
        s3 = client(site.gateway()["endpoint"], key)
        policy = {"Bucket": "vault", "Policy": json.dumps({"Statement": DENY})}
        assert code(s3.put_bucket_policy, **policy)

        upgrade(site, "n3")
        site.kv("cluster", "upgrade", "finish")
        until(lambda: code(old.get_object, Bucket="vault", Key="key") is None)
        s3.put_bucket_policy(**policy)
        code(old.put_bucket_tagging, Bucket="vault", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
        s3.get_bucket_policy(Bucket="vault")
        until(lambda: code(old.get_object, Bucket="vault", Key="key"))

        site.kv("bucket", "set", "vault", "--object-lock")
        revision = site.kv("put", "held", "v", "-b", "vault", "--legal-hold").decode().strip()
        site.run(OLD_KV, "versions", "delete", "held", "-b", "vault", "--revision", revision, exits=5)
        assert site.run(OLD_KV, "get", "held", "-b", "vault").stdout == b"v"
