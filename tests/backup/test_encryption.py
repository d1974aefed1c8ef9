"""Encrypted repositories, and the tokens in them. Each check of a rule must also find that rule's planted bug."""

import base64
import itertools
import json
import os
import shutil
import threading
from compression import zstd
from pathlib import Path

import pytest
from harness import EVERYTHING, KV, MIB, client, code
from support import Cluster, change, contents, fill

from kvorum.blake3 import hash16

SECRET = "--passphrase-file", "secret"
CHECKSUM_BYTES = 24
# The frame with the format, and the header of the skippable frame.
HEADER_BYTES = 29


@pytest.fixture(scope="module")
def shared():
    with Cluster() as shared:
        shared.cluster(1)
        shared.kv("bucket", "create", "planted-bucket")
        shared.film = os.urandom(2 * MIB)
        shared.kv("put", "planted-film", "-b", "planted-bucket", stdin=shared.film)
        shared.kv("put", "planted-key", "planted-value", "-b", "planted-bucket", "--tag", "planted-tag=1")
        write_passphrases(shared)
        yield shared


def write_passphrases(site):
    for name in "secret", "other", "third":
        (site.dir / name).write_text(f"the {name} passphrase of a test\n")
    return site


def files_of(repository):
    return {path: path.read_bytes() for path in Path(repository).rglob("*") if path.is_file()}


def encrypted_files(repository):
    return {path: data for path, data in files_of(repository).items() if data and path.parent.name != "keys"}


def with_checksum(frames, like):
    return frames + like[-CHECKSUM_BYTES:-16] + hash16(frames)


def failure(site, *words, exits, **variables):
    return site.run(KV, *words, exits=exits, **variables).stderr.decode()


def test_an_encrypted_chain_restores_everything_and_stores_each_part_once(cluster, tmp_path):
    source, target = write_passphrases(cluster(3)), write_passphrases(cluster(1))
    s3 = client(source.gateway()["endpoint"], source.key)
    fill(source, s3)
    plain = source.doc("backup", "create", tmp_path / "plain")
    first = source.doc("backup", "create", tmp_path / "vault", *SECRET)
    assert first["bytes"] < plain["bytes"] * 1.01
    change(source, s3)
    second = source.doc("backup", "create", tmp_path / "vault", *SECRET)
    assert second["kind"] == "incremental"
    assert second["bytes"] < MIB
    source.kv("backup", "create", tmp_path / "vault", "--full", *SECRET)
    assert not (tmp_path / "vault/3/parts").exists()
    assert source.doc("backup", "prune", tmp_path / "vault", "--keep-full", 1, *SECRET)["pruned"] == [1, 2]
    assert source.doc("backup", "verify", tmp_path / "vault", *SECRET)["intact"] == [3]
    target.kv("restore", tmp_path / "vault", KVORUM_PASSPHRASE_FILE="secret")
    assert contents(target, client(target.gateway()["endpoint"], target.key)) == contents(source, s3)


def test_no_file_or_name_shows_a_bucket_a_key_a_value_or_a_secret(shared, rule, tmp_path):
    def check():
        shared.kv("backup", "create", tmp_path / "vault", *SECRET, "--with-tokens")
        shared.kv("backup", "create", tmp_path / "plain")
        secret_key = shared.key["secret_key"]
        planted = [b"planted-", shared.film[:16], shared.film[-16:], secret_key.encode(), bytes.fromhex(secret_key)]
        planted += [base64.b64encode(b"planted-bucket"[start:])[:8] for start in range(3)]
        planted += [path.name.encode() for path in (tmp_path / "plain/1/parts/planted-bucket").iterdir()]

        def shown(repository):
            for path, data in files_of(repository).items():
                texts = [bytes(path.relative_to(repository)), data, zstd.decompress(data) if data else b""]
                yield from (it for it in planted if any(it in text for text in texts))

        assert {b"planted-", shared.film[:16], planted[-1]} <= set(shown(tmp_path / "plain"))
        assert not set(shown(tmp_path / "vault"))

    rule(shared, "534-plain-part-names", check)


def test_no_two_files_share_a_key_stream(shared, rule, tmp_path):
    def check():
        shared.kv("backup", "create", tmp_path, *SECRET)
        # Every encrypted message begins with the same magic number of zstd.
        starts = [data[HEADER_BYTES + 32 :][:4] for data in encrypted_files(tmp_path).values()]
        assert len(set(starts)) == len(starts) > 3

    rule(shared, "532-salt-repeated", check)


def test_every_changed_or_swapped_file_is_detected(shared, rule, tmp_path):
    def check():
        for _ in range(2):
            shared.kv("backup", "create", tmp_path, *SECRET, "--with-tokens")
        files = encrypted_files(tmp_path)
        for (path, data), (_, other) in itertools.pairwise([*files.items(), next(iter(files.items()))]):
            frames = data[:-CHECKSUM_BYTES]
            changed = with_checksum(frames[:-20] + bytes([frames[-20] ^ 1]) + frames[-19:], data)
            for forged in changed, other:
                path.write_bytes(forged)
                printed = failure(shared, "backup", "verify", tmp_path, *SECRET, exits=7)
                assert f"{path.relative_to(tmp_path)} was changed, or replaced by another file" in printed
            path.write_bytes(data)
        shared.kv("backup", "verify", tmp_path, *SECRET)

    rule(shared, "533-path-not-authenticated", check)


def test_a_plain_backup_among_encrypted_ones_is_not_restored(shared, tmp_path):
    shared.kv("backup", "create", tmp_path / "vault", *SECRET)
    shared.kv("backup", "create", tmp_path / "plain")
    shutil.copytree(tmp_path / "plain", tmp_path / "vault", dirs_exist_ok=True)
    printed = failure(shared, "restore", tmp_path / "vault", *SECRET, "--existing", "keep", exits=7)
    assert "manifests/1 is not encrypted" in printed


def test_an_earlier_release_reads_a_newer_format_from_a_manifest(shared, rule, tmp_path):
    def check():
        shared.kv("backup", "create", tmp_path, *SECRET)
        manifest = (tmp_path / "manifests/1").read_bytes()
        assert manifest.startswith(zstd.compress(b"")[:4])
        assert json.loads(zstd.decompress(manifest)) == {"format": 2}

    rule(shared, "535-format-hidden", check)


def test_a_passphrase_refuses_a_plain_repository(shared, rule, tmp_path):
    def check():
        shared.kv("backup", "create", tmp_path)
        before = files_of(tmp_path)
        for command in ["backup", "create"], ["backup", "verify"], ["restore", "--existing", "keep"]:
            assert "is not encrypted" in failure(shared, *command, tmp_path, *SECRET, exits=2)
        assert files_of(tmp_path) == before

    rule(shared, "536-plaintext-accepted", check)


def test_a_missing_or_wrong_passphrase_and_damage_have_different_errors_and_change_nothing(shared, tmp_path):
    shared.kv("backup", "create", tmp_path, *SECRET)
    commands = [
        ["backup", "create"],
        ["backup", "create", "--full", "--no-reuse"],
        ["backup", "ls"],
        ["backup", "verify"],
        ["backup", "prune", "--keep-full", 1],
        ["restore", "--existing", "keep"],
    ]

    def all_fail(options, exits, message):
        before = files_of(tmp_path)
        for command in commands:
            assert message in failure(shared, *command, tmp_path, *options, exits=exits)
        assert files_of(tmp_path) == before

    all_fail([], 2, "is encrypted")
    all_fail(["--passphrase-file", "other"], 5, "the passphrase is wrong")
    key = tmp_path / "keys/first"
    key.write_bytes(key.read_bytes()[:-1])
    all_fail(SECRET, 7, "keys/first is damaged")
    key.unlink()
    all_fail(SECRET, 7, "its key files are missing")
    all_fail([], 2, "is encrypted")
    (tmp_path / "manifests/1").unlink()
    all_fail(SECRET, 7, "neither a key file nor an intact manifest")


def test_the_key_of_another_repository_is_neither_used_nor_removed(shared, tmp_path):
    vault = tmp_path / "vault"
    for repository in vault, tmp_path / "foreign":
        shared.kv("backup", "create", repository, *SECRET)
    foreign = shutil.copy(tmp_path / "foreign/keys/first", vault / "keys/0000000000000000")
    shared.kv("backup", "passphrase", "add", vault, *SECRET, "--new-passphrase-file", "other")
    shared.kv("backup", "passphrase", "remove", vault, "--passphrase-file", "other", "--old-passphrase-file", "secret")
    before = files_of(vault)
    assert "is another repository's" in failure(shared, "backup", "create", vault, *SECRET, exits=7)
    assert files_of(vault) == before
    foreign.unlink()
    assert shared.doc("backup", "verify", vault, "--passphrase-file", "other")["intact"] == [1]


def test_an_interrupted_first_backup_keeps_its_kind(shared, tmp_path):
    for name, options in ("vault", SECRET), ("plain", ()):
        shared.kv("backup", "create", tmp_path / name, *options)
        for folder in "manifests", "completed":
            shutil.rmtree(tmp_path / name / folder)
    assert "is encrypted" in failure(shared, "backup", "create", tmp_path / "vault", exits=2)
    assert shared.doc("backup", "create", tmp_path / "vault", *SECRET)["bytes"] < MIB
    assert "unfinished backup" in failure(shared, "backup", "create", tmp_path / "plain", *SECRET, exits=2)


def test_a_refused_first_backup_chooses_no_passphrase(shared, tmp_path):
    shared.kv("backup", "create", tmp_path, *SECRET, "--bucket", "unknown", exits=1)
    (shared.dir / "reader.token").write_bytes(shared.kv("auth", "create", "reader", "--bucket", EVERYTHING))
    shared.kv("backup", "create", tmp_path, *SECRET, "--with-tokens", "--token-file", "reader.token", exits=5)
    shared.kv("backup", "create", tmp_path, "--with-tokens", exits=2)
    for content in b"", b" \n", b"two\nlines\n", b"\xff\x00binary", "no mark".encode("utf-16-le"):
        (shared.dir / "bad").write_bytes(content)
        shared.kv("backup", "create", tmp_path, "--passphrase-file", "bad", exits=2)
    assert not files_of(tmp_path)


def test_a_passphrase_file_may_be_saved_by_any_editor_or_be_a_pipe(shared, tmp_path):
    text = (shared.dir / "secret").read_text().strip()
    shared.kv("backup", "create", tmp_path, "--passphrase-file", "-", stdin=text.encode())
    for content in f"{text}\r\n".encode("utf-16"), f"{text} \n\n".encode("utf-8-sig"):
        (shared.dir / "saved").write_bytes(content)
        shared.kv("backup", "ls", tmp_path, "--passphrase-file", "saved")
    # After damage, the command opens the repository a second time.
    (tmp_path / "manifests/1").write_bytes(b"damaged")
    shared.kv("backup", "create", tmp_path, "--passphrase-file", "-", stdin=text.encode())


def test_passphrases_are_added_and_removed_but_never_the_last(shared, tmp_path):
    def passphrase(verb, current, other, **options):
        flag = "--new-passphrase-file" if verb == "add" else "--old-passphrase-file"
        return shared.kv("backup", "passphrase", verb, tmp_path, "--passphrase-file", current, flag, other, **options)

    def opens(name):
        return shared.run(KV, "backup", "verify", tmp_path, "--passphrase-file", name, exits=None).returncode == 0

    passphrase("add", "secret", "other", exits=1)
    shared.kv("backup", "create", tmp_path, *SECRET)
    passphrase("add", "third", "other", exits=5)
    passphrase("add", "secret", "other")
    passphrase("add", "secret", "other")
    assert len(files_of(tmp_path / "keys")) == 2
    passphrase("remove", "secret", "secret", exits=2)
    passphrase("remove", "secret", "third", exits=1)
    passphrase("remove", "other", "secret")
    assert (opens("secret"), opens("other")) == (False, True)
    assert shared.doc("backup", "create", tmp_path, "--passphrase-file", "other")["kind"] == "incremental"

    passphrase("add", "other", "secret")
    removals = [
        shared.spawn(KV, "backup", "passphrase", "remove", tmp_path, "--passphrase-file", a, "--old-passphrase-file", b)
        for a, b in itertools.permutations(["secret", "other"])
    ]
    for removal in removals:
        removal.wait()
    assert opens("secret") or opens("other")


def test_a_damaged_key_file_is_reported_while_another_passphrase_works(shared, tmp_path):
    shared.kv("backup", "create", tmp_path, *SECRET)
    shared.kv("backup", "passphrase", "add", tmp_path, *SECRET, "--new-passphrase-file", "other")
    (tmp_path / "keys/first").write_bytes(b"")
    other = "--passphrase-file", "other"
    assert "keys/first is damaged" in failure(shared, "backup", "verify", tmp_path, *other, exits=7)
    assert "keys/first is damaged" in failure(shared, "backup", "create", tmp_path, *other, exits=0)
    shared.kv("restore", tmp_path, *other, "--existing", "keep")


def test_of_two_first_backups_only_one_chooses_the_key(site, store, rule):
    is_held, may_continue = threading.Event(), threading.Event()

    def hold_first_key(method, path):
        if method == "PUT" and path.endswith("keys/first") and not is_held.is_set():
            is_held.set()
            may_continue.wait(60)

    def check():
        late = site.spawn(KV, "backup", "create", "s3://backups", "--passphrase-file", "other")
        assert is_held.wait(60)
        site.kv("backup", "create", "s3://backups", *SECRET)
        may_continue.set()
        assert late.wait() == 3
        assert site.doc("backup", "verify", "s3://backups", *SECRET)["intact"] == [1]

    store.fault, store.honours_condition = hold_first_key, True
    rule(write_passphrases(site), "531-key-file-overwritten", check)


def test_a_backup_fails_if_its_key_file_is_removed_meanwhile(site, store):
    def fault(method, path):
        if method == "PUT" and "/data-" in path:
            store.files = {name: data for name, data in store.files.items() if "keys/first" not in name}

    store.fault = fault
    printed = failure(write_passphrases(site), "backup", "create", "s3://backups", *SECRET, exits=3)
    assert "was removed or replaced meanwhile" in printed
    assert not [name for name in store.files if "manifests" in name]


def test_a_restored_cluster_serves_its_applications_but_no_revoked_token(cluster, rule, tmp_path):
    source, target = write_passphrases(cluster(1)), write_passphrases(cluster(1))

    def accepts(name):
        (target.dir / "token").write_bytes(tokens[name])
        return target.run(KV, "get", "greeting", "--token-file", "token", exits=None).returncode == 0

    def restore(*options):
        return target.doc("restore", tmp_path, *SECRET, "--with-tokens", "--existing", "keep", *options)["tokens"]

    def back_up():
        assert source.doc("backup", "create", tmp_path, *SECRET, "--with-tokens")["has_tokens"]

    source.kv("put", "greeting", "hello")
    source.kv("bucket", "create", "photos", "--rule", "consensus")
    names = ["kept", "leaked", "leaked-later", "revoked-in-target"]
    tokens = {name: source.kv("auth", "create", name, "--bucket", "default/greet:read") for name in names}
    back_up()
    source.kv("auth", "revoke", "leaked")
    back_up()

    def check():
        assert restore("--backup", 1)["backup"] == 2
        assert [name for name in names if not accepts(name)] == ["leaked"]
        target.kv("put", "greeting", "x", "--token-file", "token", exits=5)
        assert code(client(target.gateway()["endpoint"], source.key).head_bucket, Bucket="photos") is None

        source.kv("auth", "revoke", "leaked-later")
        target.kv("auth", "revoke", "revoked-in-target")
        back_up()
        assert "Add --with-tokens" in failure(source, "backup", "create", tmp_path, *SECRET, exits=0)
        restored = restore()
        assert (restored["backup"], restored["created"], restored["revoked"]) == (3, 0, 1)
        assert [name for name in names if accepts(name)] == ["kept"]

    rule(target, "537-revocations-ignored", check)


def test_only_a_deliberate_choice_takes_older_tokens_and_a_known_revocation_stays(cluster, tmp_path):
    source, target = write_passphrases(cluster(1)), write_passphrases(cluster(1))
    (target.dir / "token").write_bytes(source.kv("auth", "create", "leaked", "--bucket", EVERYTHING))
    source.kv("backup", "create", tmp_path, *SECRET, "--with-tokens")
    source.kv("auth", "revoke", "leaked")
    source.kv("backup", "create", tmp_path, *SECRET, "--with-tokens")
    restore = "restore", tmp_path, *SECRET, "--with-tokens", "--backup", 1
    target.kv(*restore)
    next(tmp_path.glob("2/*/tokens-*")).unlink()
    assert "--tokens-from" in failure(target, *restore, exits=7)
    assert target.doc(*restore, "--tokens-from", 1)["tokens"]["backup"] == 1
    assert "was revoked" in failure(target, "bucket", "ls", "--token-file", "token", exits=5)


def test_a_prune_warns_when_it_removes_the_last_tokens(shared, tmp_path):
    for options in ["--with-tokens"], ["--with-tokens"], []:
        shared.kv("backup", "create", tmp_path, *SECRET, "--full", *options)
    rows = shared.kv("backup", "ls", tmp_path, *SECRET).splitlines()
    assert [row.split()[-1] for row in rows] == [b"tokens", b"yes", b"yes", b"no"]
    prune = "backup", "prune", tmp_path, *SECRET, "--keep-full"
    assert "has the tokens" not in failure(shared, *prune, 2, exits=0)
    assert "backup 2 is the last that has the tokens" in failure(shared, *prune, 1, exits=0)


def test_a_restore_of_tokens_that_cannot_work_writes_nothing(shared, cluster, tmp_path):
    target = write_passphrases(cluster(1))
    shared.kv("backup", "create", tmp_path, *SECRET)
    assert "has tokens" in failure(target, "restore", tmp_path, *SECRET, "--with-tokens", exits=1)
    shared.kv("backup", "create", tmp_path, *SECRET, "--with-tokens")
    (target.dir / "token").write_bytes(target.kv("auth", "create", "all", "--bucket", EVERYTHING))
    target.kv("restore", tmp_path, *SECRET, "--with-tokens", "--token-file", "token", exits=5)
    next(tmp_path.glob("2/*/tokens-*")).write_bytes(b"damaged")
    target.kv("restore", tmp_path, *SECRET, "--with-tokens", exits=7)
    assert [it["name"] for it in target.doc("bucket", "ls")["buckets"]] == ["default"]
