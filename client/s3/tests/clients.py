"""Real clients against one gateway: aws, rclone, restic, kopia and tofu from the PATH, and the Python packages deltalake and pyarrow.

Usage: KV=target/release/kv python -m pytest -s client/s3/tests/clients.py
"""

import json
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import MIB, Site, client, code, until

DELTA_WRITER = """
import sys, deltalake, pyarrow
patient = deltalake.CommitProperties(max_commit_retries=1000)
for number in sys.argv[2:]:
    deltalake.write_deltalake(sys.argv[1], pyarrow.table({"n": [int(number)]}), mode="append", commit_properties=patient)
table = deltalake.DeltaTable(sys.argv[1])
rows = deltalake.QueryBuilder().register("t", table).execute("select n from t order by n").read_all()
print(table.version(), pyarrow.table(rows)["n"].to_pylist())
"""

TOFU = """
terraform {
  backend "s3" {
    key = "state"
    use_lockfile = true
    use_path_style = true
    skip_credentials_validation = true
    skip_requesting_account_id = true
    skip_metadata_api_check = true
  }
}
resource "terraform_data" "slow" {
  provisioner "local-exec" { command = "until [ -e ../go ]; do sleep 0.1; done" }
}
"""


def environment(site, endpoint):
    return {
        "AWS_ACCESS_KEY_ID": site.key["access_key"],
        "AWS_SECRET_ACCESS_KEY": site.key["secret_key"],
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_ALLOW_HTTP": "true",
        "RCLONE_S3_PROVIDER": "Other",
        "RCLONE_S3_ENV_AUTH": "true",
        "RCLONE_S3_ENDPOINT": endpoint,
        "RESTIC_PASSWORD": "test",
        "HOME": str(site.dir),
    }


@pytest.fixture(scope="module", autouse=True)
def tree(site, gateway):
    """Configures the clients, and writes 10,000 files, of which every thousandth has about 12 MiB."""
    site.environment |= environment(site, gateway["endpoint"])
    for number in range(10_000):
        (path := site.dir / f"tree/{number % 97}/file {number} ü+.bin").parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(random.randbytes(number + 12 * MIB * (number % 1000 == 1)))


def test_aws_sync_and_rclone_check(site, bucket):
    site.run("aws", "s3", "sync", "--quiet", "tree", f"s3://{bucket}/tree")
    assert site.run("aws", "s3", "sync", "tree", f"s3://{bucket}/tree").stdout == b""
    for how in ["--checksum", "--download"]:
        assert b"10000 matching files" in site.run("rclone", "check", how, "tree", f":s3:{bucket}/tree").stderr
    site.run("rclone", "copy", "--s3-upload-cutoff=5M", "tree/1", f":s3:{bucket}/one")
    site.run("aws", "s3", "sync", f"s3://{bucket}/one", f"s3://{bucket}/two")
    site.run("aws", "s3", "sync", f"s3://{bucket}/two", "two")
    site.run("diff", "-r", "tree/1", "two")


def test_aws_with_6_gb_over_tls(site, s3, bucket, at):
    aws = f"aws --endpoint-url {site.gateway(*site.tls())['endpoint']} --ca-bundle s3.pem s3 cp --quiet"
    block = random.randbytes(1_000_000 - 8)
    with (site.dir / "large").open("wb") as file:
        file.writelines(number.to_bytes(8) + block for number in range(6_000))
    site.run("sh", "-c", f"{aws} large s3://{bucket}/key && {aws} s3://{bucket}/key - | cmp - large && rm large")
    s3.delete_object(**at)


def test_restic(site, gateway, bucket):
    for command in [
        "init",
        "backup tree",
        "backup tree/1",
        "check --read-data",
        "forget --group-by host --keep-last 1 --prune",
        "check --read-data",
        "restore latest --target restored",
    ]:
        site.run("restic", "--no-cache", "-r", f"s3:{gateway['endpoint']}/{bucket}", *command.split())
    site.run("diff", "-r", "tree/1", "restored/tree/1")


def test_restic_under_a_policy_that_lets_it_delete_only_locks(site, gateway, s3, bucket):
    key = site.new_key(f"{bucket}:read,write")
    deny = {
        "Effect": "Deny",
        "Principal": {"AWS": f"arn:aws:iam:::user/{key['access_key']}"},
        "Action": ["s3:DeleteObject", "s3:DeleteObjectVersion"],
        "Resource": [f"arn:aws:s3:::{bucket}/{it}" for it in ["config", "data/*", "index/*", "keys/*", "snapshots/*"]],
    }
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": deny}))

    def restic(command, exits=0):
        credentials = {"AWS_ACCESS_KEY_ID": key["access_key"], "AWS_SECRET_ACCESS_KEY": key["secret_key"]}
        words = "restic", "--no-cache", "-r", f"s3:{gateway['endpoint']}/{bucket}", *command.split()
        return site.run(*words, exits=exits, **credentials)

    for command in ["init", "backup tree/1", "backup tree/2"]:
        restic(command)
    assert b"Access Denied" in restic("forget --group-by host --keep-last 1", exits=None).stderr
    assert len(json.loads(restic("snapshots --json").stdout)) == 2
    restic("check --read-data")
    restic("restore latest --target appended")
    site.run("diff", "-r", "tree/2", "appended/tree/2")
    assert s3.list_objects_v2(Bucket=bucket, Prefix="locks/")["KeyCount"] == 0


def test_kopia_locks_its_repository_and_restores_it_after_all_objects_were_deleted(site, gateway, s3):
    def kopia(*words):
        return site.run("kopia", *words, KOPIA_PASSWORD="test", KOPIA_CHECK_FOR_UPDATES="false").stdout

    s3.create_bucket(Bucket="kopia", ObjectLockEnabledForBucket=True)
    store = "s3", "--bucket=kopia", "--disable-tls", "--endpoint", gateway["endpoint"].removeprefix("http://")
    kopia("repository", "create", *store, "--retention-mode=COMPLIANCE", "--retention-period=2d")
    snapshot = json.loads(kopia("snapshot", "create", "tree/1", "--json"))["id"]
    kopia("maintenance", "set", "--extend-object-locks=true")
    kopia("maintenance", "run", "--full")
    kopia("repository", "disconnect")
    time.sleep(1)
    before = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    time.sleep(1)

    for it in s3.list_object_versions(Bucket="kopia")["Versions"]:
        code(s3.delete_object, Bucket="kopia", Key=it["Key"], VersionId=it["VersionId"])
        s3.delete_object(Bucket="kopia", Key=it["Key"])
    assert s3.list_objects_v2(Bucket="kopia")["KeyCount"] == 0
    kopia("repository", "connect", *store, "--point-in-time", before)
    kopia("snapshot", "restore", snapshot, "unlocked")
    site.run("diff", "-r", "tree/1", "unlocked")


def test_opentofu_stores_state_with_encrypt():
    with Site() as site:
        site.cluster(1).require_encryption()
        endpoint = site.gateway()["endpoint"]
        site.environment |= environment(site, endpoint)
        s3 = client(endpoint, site.key)
        s3.create_bucket(Bucket="state")
        (site.dir / "main.tf").write_text(TOFU.replace("../go", "main.tf"))
        site.run("tofu", "init", "-backend-config=bucket=state", "-backend-config=encrypt=true")
        site.run("tofu", "apply", "-auto-approve")
        assert site.run("tofu", "state", "list").stdout == b"terraform_data.slow\n"
        assert s3.head_object(Bucket="state", Key="state")["ServerSideEncryption"] == "AES256"


def test_four_deltalake_writers_lose_no_commit(site, bucket):
    def append(numbers):
        return site.run(sys.executable, "-c", DELTA_WRITER, f"s3://{bucket}/table", *numbers).stdout.decode().strip()

    append([0])
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(append, [range(first, 41, 4) for first in range(1, 5)]))
    assert append([]) == f"40 {list(range(41))}"


def test_only_one_opentofu_run_gets_the_lock(site, s3, bucket):
    for name in "ab":
        (site.dir / name).mkdir()
        (site.dir / name / "main.tf").write_text(TOFU)
        site.run("tofu", f"-chdir={name}", "init", f"-backend-config=bucket={bucket}")
    runs = [
        site.spawn("tofu", f"-chdir={name}", "apply", "-auto-approve", "-json", stdout=subprocess.PIPE) for name in "ab"
    ]
    [loser] = until(lambda: [run for run in runs if run.poll() is not None])
    (site.dir / "go").touch()
    assert b"Error acquiring the state lock" in loser.stdout.read()
    assert sorted(run.wait() for run in runs) == [0, 1]
    assert [code(s3.head_object, Bucket=bucket, Key=key) for key in ("state", "state.tflock")] == [None, "404"]
