"""Runs the S3 quick start and its proxy configuration, with aws, curl and nginx from the PATH.

Usage: KV=target/release/kv python -m pytest client/s3/tests/quick_start.py
"""

import os
import re
import socket
from pathlib import Path

from harness import KV, MIB, client, until

DOCS = Path(__file__).parents[3] / "docs"


def test_the_commands_print_what_the_page_says(site, gateway):
    page = (DOCS / "s3-quick-start.md").read_text()
    script = "".join(re.findall(r"```bash\n(.*?)```", page, re.DOTALL))
    script = script.replace("http://127.0.0.1:7390", gateway["endpoint"])
    printed = site.run("bash", "-ec", f'kv() {{ "$0" "$@"; }}\n{script}', KV, HOME=str(site.dir)).stdout
    assert printed.count(b"meow\n") == script.count("# meow")


def start_nginx(site, gateways):
    """Starts nginx with the manual's configuration, and returns its port once it listens."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    site.tls()
    configuration = (DOCS / "deploy/nginx-s3.conf").read_text()
    configuration = configuration.replace("/etc/nginx/", f"{site.dir}/").replace(" 443 ", f" 127.0.0.1:{port} ")
    for number, gateway in enumerate(gateways, start=1):
        configuration = configuration.replace(f"10.0.0.{number}:7390", gateway["endpoint"].removeprefix("http://"))
    # A body that nginx tried to buffer would fail, because its directory is removed below.
    buffers = "".join(f"{name}_temp_path buffers;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    main = f"daemon off; pid nginx.pid; events {{}} http {{ access_log off; {buffers}\n{configuration}}}"
    (site.dir / "nginx.conf").write_text(main)
    site.spawn("nginx", "-p", site.dir, "-e", "stderr", "-c", "nginx.conf")
    until((site.dir / "nginx.pid").exists)
    (site.dir / "buffers").rmdir()
    return port


def test_objects_pass_the_proxy_unchanged(site, bucket):
    gateways = [site.gateway("--behind-proxy") for _ in range(2)]
    endpoint = f"https://127.0.0.1:{start_nginx(site, gateways)}"
    s3 = client(endpoint, site.key, verify=str(site.dir / "s3.pem"))
    metadata = {"taken_by.camera": "x" * 3_500}
    for key, size in ("../one//two three+ü%2F", 3 * MIB), ("empty", 0):
        at, data = {"Bucket": bucket, "Key": key}, os.urandom(size)
        s3.put_object(**at, Body=data, Metadata=metadata)
        read = s3.get_object(**at)
        assert (read["Body"].read(), read["Metadata"]) == (data, metadata)

    at = {"Bucket": bucket, "Key": "parts"}
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]}]
    done = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert done["Location"] == f"{endpoint}/{bucket}/parts"

    gateways[0]["process"].terminate()
    gateways[0]["process"].wait()
    for _ in gateways:
        assert s3.get_object(**at)["Body"].read() == b"part"
