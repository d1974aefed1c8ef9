"""Real clients against one gateway: aws, rclone, restic and tofu from the PATH, and the Python packages deltalake and pyarrow.

Usage: KV=target/release/kv python -m pytest -s client/s3/tests/clients.py
"""

import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import MIB, code, until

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


@pytest.fixture(scope="module", autouse=True)
def tree(site, gateway):
    """Configures the clients, and writes 10,000 files, of which every thousandth has about 12 MiB."""
    site.environment |= {
        "AWS_ACCESS_KEY_ID": site.key["access_key"],
        "AWS_SECRET_ACCESS_KEY": site.key["secret_key"],
        "AWS_ENDPOINT_URL": gateway["endpoint"],
        "AWS_REGION": "us-east-1",
        "AWS_ALLOW_HTTP": "true",
        "RCLONE_S3_PROVIDER": "Other",
        "RCLONE_S3_ENV_AUTH": "true",
        "RCLONE_S3_ENDPOINT": gateway["endpoint"],
        "RESTIC_PASSWORD": "test",
        "HOME": str(site.dir),
    }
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
