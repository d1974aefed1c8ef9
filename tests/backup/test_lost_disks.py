"""What the gateway answers while the only owner that has an object is down."""

import os
import signal

from harness import code, until


def test_two_new_disks_do_not_deny_an_object(cluster):
    site = cluster(3)
    s3, at = site.s3("--timeout", "2s"), {"Bucket": "default", "Key": "precious"}
    site.kv("put", "precious", "kept", "--strict", "-w", 3)
    assert s3.get_object(**at)["Body"].read() == b"kept"
    os.kill(site.nodes["n3"]["pid"], signal.SIGKILL)
    site.replace_disks(["n1", "n2"])
    site.eventually("get", "precious", "--strict", exits=1)

    # At first the gateway may not have reconnected, which fails too.
    until(lambda: code(s3.put_object, Bucket="default", Key="other") is None)
    assert code(s3.get_object, **at) == code(s3.delete_object, **at) == "ServiceUnavailable"
