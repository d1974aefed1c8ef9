"""What the gateway answers while the only owner that has an object is down."""

from harness import KV, code, raw, until


def test_two_new_disks_do_not_deny_an_object(cluster):
    site = cluster(3)
    s3, at = site.s3("--timeout", "2s"), {"Bucket": "default", "Key": "precious"}
    site.kv("put", "precious", "kept", "--strict", "-w", 3)
    assert s3.get_object(**at)["Body"].read() == b"kept"
    site.kill(site.nodes)
    for name in "n1", "n2":
        site.wipe(name, metadata=True)
        site.start_by_hand(name)
    site.eventually("get", "precious", "--strict", exits=1)
    until(lambda: b"might have it" in site.run(KV, "conflicts", "show", "precious", exits=None).stderr, 30)

    # Until the gateway has reconnected, it answers 503 for another reason.
    until(lambda: "might have it" in raw(site, s3, "GET", "/{Bucket}/{Key}".format_map(at)).text, 30)
    assert code(s3.get_object, **at) == code(s3.delete_object, **at) == "ServiceUnavailable"
