"""Small values that their bucket stores like large ones."""

from harness import until

import kvorum.aio


def test_a_get_reads_again_if_the_value_is_replaced_before_its_bytes_are_fetched(cluster, monkeypatch):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--erasure-code-over", "128KiB")
    old, new = b"o" * 140_000, b"n" * 140_000
    site.kv("put", "key", "-", "-b", "docs", stdin=old)
    old_files = [it for it in site.dir.glob("cluster/n1/log/fragments/**/*") if it.is_file()]
    assert old_files

    def replace_first(*arguments, **options):
        monkeypatch.undo()
        site.kv("put", "key", "-", "-b", "docs", stdin=new)
        until(lambda: not any(file.exists() for file in old_files))
        return kvorum.aio.Bucket.pieces(*arguments, **options)

    monkeypatch.setattr(kvorum.aio.Bucket, "pieces", replace_first)
    assert site.connect().bucket("docs").get(b"key", deadline=120).values == (new,)
