"""Object Lock with rights, backups, mirrors and exports. `test_compliance.py` tries to get round it."""

import datetime
import os
import urllib.error
import urllib.request

import pytest
from harness import KV, MIB, client, code, until
from support import remove_field

LOCKED = "--rule", "consensus", "--object-lock"


def locks(site, key, bucket="vault"):
    """The locks of a key's versions, the oldest first."""
    versions = site.doc("versions", "ls", key, "-b", bucket)["keys"][0]["versions"]
    return [it.get("lock") for it in sorted(versions, key=lambda it: it["revision"])]


def put(site, key, value, *options):
    return site.kv("put", key, "-b", "vault", *options, stdin=value).decode().strip()


def test_only_the_right_unlock_ends_governance_and_holds(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED, "--default-retention", "governance:1d")
    for name, rights in [("admin", "read,write,admin"), ("unlocker", "read,write,unlock")]:
        (site.dir / name).write_bytes(site.kv("auth", "create", name, "--bucket", f"vault:{rights}"))
    version = "key", "-b", "vault", "--revision", put(site, "key", b"v", "--legal-hold")
    for token, exits in [("admin", 5), ("unlocker", 0)]:
        site.kv("versions", "hold", *version, "--off", "--token-file", token, exits=exits)
        site.kv("versions", "delete", *version, "--token-file", token, exits=5)
        site.kv("versions", "delete", *version, "--bypass-governance", "--token-file", token, exits=exits)

    admin = site.s3()
    unlocker = client(admin.meta.endpoint_url, site.new_key("vault:read,write,unlock"))
    at = {"Bucket": "vault", "Key": "key"}
    at["VersionId"] = admin.put_object(**at, ObjectLockLegalHoldStatus="ON")["VersionId"]
    for s3, error in [(admin, "AccessDenied"), (unlocker, None)]:
        assert code(s3.put_object_legal_hold, **at, LegalHold={"Status": "OFF"}) == error
        assert code(s3.delete_object, **at) == "AccessDenied"
        assert code(s3.delete_object, **at, BypassGovernanceRetention=True) == error


def test_the_url_of_an_upload_cannot_lock_a_version(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED)
    put(site, "key", b"v")
    s3 = client(site.gateway()["endpoint"], site.key, signature_version="s3")
    url = s3.generate_presigned_url("put_object", {"Bucket": "vault", "Key": "key", "ContentType": "text/xml"})
    hold = b"<LegalHold><Status>ON</Status></LegalHold>"
    with pytest.raises(urllib.error.HTTPError, match="403") as refused:
        urllib.request.urlopen(
            urllib.request.Request(f"{url}&legal-hold", hold, {"Content-Type": "text/xml"}, method="PUT")
        )
    with refused.value:
        assert b"does not cover" in refused.value.read()
    assert locks(site, "key") == [None]


def test_a_retention_ends_at_its_date(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED)
    s3 = site.s3()
    end = datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(seconds=4)
    at = {"Bucket": "vault", "Key": "key"}
    at["VersionId"] = s3.put_object(**at, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=end)["VersionId"]
    until(lambda: code(s3.delete_object, **at) is None)
    assert datetime.datetime.now(datetime.UTC) >= end


def test_a_forced_bucket_delete_removes_nothing_if_one_version_is_protected(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED)
    site.load("vault", ["a", "z"])
    put(site, "m", b"held", "--legal-hold")
    said = site.run(KV, "bucket", "delete", "vault", "--force", "--yes", exits=5).stderr
    assert b"a version of m" in said
    assert site.values("-b", "vault") == {"a": ["v"], "m": ["held"], "z": ["v"]}


def test_a_restore_keeps_dates_and_later_extensions(cluster, rule):
    source, target = cluster(1), cluster(1)
    source.kv("bucket", "create", "vault", *LOCKED, "--default-retention", "compliance:1d")
    values = [b"first", os.urandom(2 * MIB), b"third"]
    revisions = [put(source, "key", value) for value in values]
    repository = source.dir / "backups"

    def copy(*options):
        source.kv("backup", "create", repository)
        target.kv("restore", repository, *options)
        assert target.history("key", "vault") == values
        assert locks(target, "key") == locks(source, "key")

    def check():
        copy()
        source.kv("versions", "retain", "key", "compliance:2d", "-b", "vault", "--revision", revisions[0])
        source.kv("versions", "hold", "key", "-b", "vault", "--revision", revisions[1])
        copy("--existing", "replace")

    rule(target, "569-extension-not-copied", check)


def test_a_restore_keeps_a_protected_version_and_adds_its_value_once(cluster, rule):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED, "--default-retention", "compliance:1d")
    put(site, "key", b"good")
    site.kv("backup", "create", "backups")
    put(site, "key", b"bad")
    put(site, "added", b"later")

    def check():
        for _ in range(2):
            said = site.run(KV, "restore", "backups", "--existing", "replace", "--delete", exits=4).stderr
            assert b"key keeps a protected version" in said
            assert site.history("key", "vault") == [b"good", b"bad", b"good"]
            assert site.values("-b", "vault") == {"key": ["good"]}
            assert len(locks(site, "added")) == 2

    rule(site, "568-protected-added-again", check)


def test_a_rehearsal_and_an_export_have_no_locks(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED, "--default-retention", "compliance:1d")
    put(site, "key", b"v")
    site.kv("backup", "create", "backups")
    site.kv("restore", "backups", "--bucket", "vault", "--into", "rehearsal", "--without-locks")
    assert site.values("-b", "rehearsal") == {"key": ["v"]}
    site.kv("bucket", "delete", "rehearsal", "--force", "--yes")

    other = cluster(1)
    other.kv("import", stdin=site.kv("export", "-b", "vault"))
    other.kv("bucket", "delete", "vault", "--force", "--yes")


def test_a_mirror_copies_locks_and_keeps_what_the_source_has_bypassed(cluster):
    source, target = cluster(1), cluster(1)
    source.kv("bucket", "create", "vault", *LOCKED, "--default-retention", "governance:1d")
    first = put(source, "key", b"first")
    second = put(source, "key", b"second")
    mirror = "mirror", *target.as_target(), "--once"
    source.kv(*mirror)
    source.kv("versions", "retain", "key", "governance:2d", "-b", "vault", "--revision", first)
    source.kv(*mirror)
    assert locks(target, "key") == locks(source, "key")

    source.kv("versions", "delete", "key", "-b", "vault", "--revision", second, "--bypass-governance")
    assert b"keeps a protected version" in source.run(KV, *mirror).stderr
    source.kv(*mirror)
    assert target.history("key", "vault") == [b"first", b"second", b"first"]


def test_a_copy_in_governance_mode_gets_the_date_of_a_change_to_compliance(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED)
    put(site, "key", b"v", "--retain", "governance:1d")
    restore = "restore", "backups", "--bucket", "vault", "--into", "copy", "--existing", "replace"
    site.kv("backup", "create", "backups")
    site.kv(*restore)
    site.kv("versions", "retain", "key", "compliance:7y", "--bypass-governance", "-b", "vault")
    site.kv("backup", "create", "backups")
    site.kv(*restore, exits=4)
    [original], [copy] = locks(site, "key"), locks(site, "key", "copy")
    assert copy["retention"] == original["retention"] | {"mode": "governance"}


def test_a_backup_is_full_after_one_of_an_earlier_release(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "vault", *LOCKED)
    site.kv("backup", "create", "backups")
    [manifest] = (site.dir / "backups/manifests").iterdir()
    remove_field(manifest, "has_locks")
    assert [site.doc("backup", "create", "backups")["kind"] for _ in range(2)] == ["full", "incremental"]
