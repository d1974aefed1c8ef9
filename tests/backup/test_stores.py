"""Backups to S3 stores that fail or misbehave."""

import contextlib
import http.server
import json
import os
import socket
import ssl
import subprocess
import threading
import time
import urllib.parse
from typing import override

import pytest
from harness import KV
from mock_store import Store

EXPIRED_TOKEN = b"<Error><Code>ExpiredToken</Code></Error>"


@pytest.mark.parametrize(
    "answer",
    [
        (503, b""),
        (400, b"<Error><Code>RequestTimeout</Code></Error>"),
        (400, b"<Error><Code>KMS.ThrottlingException</Code></Error>"),
        (404, b"no route"),
    ],
)
def test_a_backup_repeats_the_requests_that_the_store_fails(site, store, answer):
    failed = set()

    def fail_once(method, path):
        is_first = (method, path) not in failed
        failed.add((method, path))
        return answer if is_first else None

    store.fault = fail_once
    site.kv("backup", "create", "s3://backups/kv")
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]


def test_a_backup_says_once_why_it_waits(site, store):
    # The pauses between eight attempts add up to more than the time for which the command stays silent.
    failures = [(503, b"<Error><Code>SlowDown</Code></Error>")] * 8
    store.fault = lambda method, path: failures.pop() if failures and "/data-" in path else None
    said = site.run(KV, "backup", "create", "s3://backups/kv").stderr
    assert said.count(b"SlowDown. Trying again") == 1


def test_a_backup_outlives_an_outage_of_its_store(site, store):
    """OUTAGE_SECONDS sets how long the store answers 503 from the first put on."""
    seconds, first_put = float(os.environ.get("OUTAGE_SECONDS", "2")), []

    def fail_for_a_while(method, _):
        if method == "PUT" and not first_put:
            first_put.append(time.monotonic())
        is_down = first_put and time.monotonic() < first_put[0] + seconds
        return (503, b"") if is_down else None

    store.fault = fail_for_a_while
    site.kv("backup", "create", "s3://backups/kv")
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]


@pytest.mark.parametrize("answer", [(404, b""), (200, b"<html>Maintenance</html>", "text/html")])
@pytest.mark.parametrize("file", ["manifests/1", "/data-"])
def test_a_proxy_that_answers_for_the_store_is_waited_for(site, store, answer, file):
    site.kv("backup", "create", "s3://backups/kv")

    def begin_outage(_, path):
        if file not in path:
            return None
        store.fault, store.proxy_answers = lambda *_: None, [answer] * 2
        return answer

    store.fault = begin_outage
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]
    store.proxy_answers = [answer]
    site.kv("backup", "ls", "s3://backups/kv", exits=3)


@pytest.mark.parametrize(
    "answer", [(403, b""), (404, b"<h1>Not Found</h1>", "text/html"), (404, b"<h1>Gel\xf6scht</h1>")]
)
def test_a_store_or_its_proxy_may_answer_otherwise_for_a_missing_file(site, store, answer):
    store.fault = lambda method, path: answer if method == "GET" and path not in store.files else None
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv")
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1, 2]

    del store.files[next(path for path in store.files if path.endswith("manifests/2"))]
    site.kv("backup", "verify", "s3://backups/kv", exits=7)
    site.kv("backup", "create", "s3://backups/kv", "--full", "--no-reuse")


def test_a_file_that_the_store_has_lost_is_damaged(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    store.fault = lambda _, path: (500, b"<Error><Code>InternalError</Code></Error>") if "/data-" in path else None
    assert b"is unreadable" in site.run(KV, "backup", "verify", "s3://backups/kv", exits=7).stderr


def test_backups_continue_beside_archived_files(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    archived, answer = set(store.files), (403, b"<Error><Code>InvalidObjectState</Code></Error>")
    store.fault = lambda method, path: answer if method == "GET" and path in archived else None
    assert b"has archived it" in site.run(KV, "backup", "verify", "s3://backups/kv", exits=7).stderr
    site.kv("backup", "create", "s3://backups/kv", "--full", "--no-reuse")
    site.kv("backup", "verify", "s3://backups/kv", "--backup", 2)


def test_a_file_that_may_not_be_read_is_not_called_missing(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    store.fault = lambda _, path: (403, b"") if "/data-" in path else None
    site.kv("backup", "verify", "s3://backups/kv", exits=5)


@pytest.mark.parametrize("answer", [(404, b""), (200, b"ok\n"), (200, b"two\nlines")])
def test_a_source_of_credentials_that_fails_is_named(site, store, monkeypatch, answer):
    for variable in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.delitem(site.environment, variable)
    monkeypatch.setitem(site.environment, "AWS_METADATA_ENDPOINT", site.environment["AWS_ENDPOINT_URL"])
    store.fault = lambda *_: answer
    assert b"AWS_METADATA_ENDPOINT" in site.run(KV, "backup", "ls", "s3://backups/kv", exits=3).stderr


def test_an_instance_role_may_be_named_by_its_arn(site, store, monkeypatch):
    for variable in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.delitem(site.environment, variable)
    monkeypatch.setitem(site.environment, "AWS_METADATA_ENDPOINT", site.environment["AWS_ENDPOINT_URL"])
    roles, role = "latest/meta-data/iam/security-credentials/", "arn:aws:iam::1:role/backup"
    fields = {"AccessKeyId": "id", "SecretAccessKey": "key", "Token": "token", "Expiration": "2099-01-01T00:00:00Z"}
    answers = {"latest/api/token": "token", roles: role, roles + role: json.dumps(fields)}
    store.fault = lambda _, path: (200, answers[path[1:]].encode()) if path[1:] in answers else None
    site.kv("backup", "create", "s3://backups/kv")


def test_a_file_that_is_too_long_for_a_web_identity_token_is_refused(site, store, monkeypatch, tmp_path):
    for variable in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.delitem(site.environment, variable)
    (tmp_path / "token").write_text("text " * 20_000)
    monkeypatch.setitem(site.environment, "AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setitem(site.environment, "AWS_ROLE_ARN", "role")
    monkeypatch.setitem(site.environment, "AWS_ENDPOINT_URL_STS", site.environment["AWS_ENDPOINT_URL"])
    assert b"too long for a token" in site.run(KV, "backup", "ls", "s3://backups/kv", exits=2).stderr


def use_credential_service(site, store, monkeypatch, tmp_path, answer):
    """Has the store also serve credentials, as a container's service does. ``answer`` gives a status and a session token."""
    for variable in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.delitem(site.environment, variable)
    (tmp_path / "token").write_text("token")
    monkeypatch.setitem(site.environment, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    url = site.environment["AWS_ENDPOINT_URL"] + "/credentials"
    monkeypatch.setitem(site.environment, "AWS_CONTAINER_CREDENTIALS_FULL_URI", url)

    def fault(_, path):
        if path != "/credentials":
            return None
        status, token = answer()
        # They have expired, so each request renews them.
        fields = {"AccessKeyId": "id", "SecretAccessKey": "key", "Token": token, "Expiration": "2020-01-01T00:00:00Z"}
        return status, json.dumps(fields).encode() if status == 200 else b""

    store.fault = fault


def test_a_session_token_may_end_with_a_line_end(site, store, monkeypatch, tmp_path):
    use_credential_service(site, store, monkeypatch, tmp_path, lambda: (200, "token\n"))
    site.kv("backup", "create", "s3://backups/kv")


def test_a_session_token_of_two_lines_is_refused(site, store, monkeypatch, tmp_path):
    use_credential_service(site, store, monkeypatch, tmp_path, lambda: (200, "two\nlines"))
    assert b"cannot get credentials" in site.run(KV, "backup", "create", "s3://backups/kv", exits=3).stderr


@pytest.mark.parametrize("answer", [(401, b"bad token a-secret"), (200, b'"{\\"SecretAccessKey\\": \\"a-secret\\"}"')])
def test_an_error_does_not_quote_a_credential_service(site, store, monkeypatch, tmp_path, answer):
    use_credential_service(site, store, monkeypatch, tmp_path, None)
    store.fault = lambda *_: answer
    message = site.run(KV, "backup", "ls", "s3://backups/kv", exits=5 if answer[0] == 401 else 3).stderr
    assert b"cannot get credentials" in message
    assert b"a-secret" not in message


def test_a_backup_waits_while_a_renewed_token_file_has_a_line_end(site, store, monkeypatch, tmp_path):
    token = tmp_path / "token"
    repair = threading.Timer(2, token.write_text, ["repaired"])

    def answer():
        if store.files and repair.ident is None:
            token.write_text("renewed\n")
            repair.start()
        return 200, "token"

    use_credential_service(site, store, monkeypatch, tmp_path, answer)
    site.kv("backup", "create", "s3://backups/kv")
    assert token.read_text() == "repaired"


def test_a_backup_uses_its_old_credentials_after_a_refused_renewal(site, store, monkeypatch, tmp_path):
    use_credential_service(site, store, monkeypatch, tmp_path, lambda: (401 if store.files else 200, "token"))
    site.kv("backup", "create", "s3://backups/kv")


def test_a_credential_service_may_throttle_the_first_request(site, store, monkeypatch, tmp_path):
    use_credential_service(site, store, monkeypatch, tmp_path, lambda: (200, "token"))
    store.proxy_answers = [(400, b"<Error><Code>Throttling</Code></Error>")]
    site.kv("backup", "create", "s3://backups/kv")


def test_a_backup_does_not_wait_for_a_renewal_that_hangs(site, store, monkeypatch, tmp_path):
    has_ended = threading.Event()

    def answer():
        if store.files:
            has_ended.wait()
        return 200, "token"

    use_credential_service(site, store, monkeypatch, tmp_path, answer)
    try:
        site.kv("backup", "create", "s3://backups/kv")
    finally:
        has_ended.set()


def test_a_backup_renews_credentials_that_the_store_calls_expired(site, store, monkeypatch, tmp_path):
    use_credential_service(site, store, monkeypatch, tmp_path, None)
    fields = {"AccessKeyId": "id", "SecretAccessKey": "key", "Token": "token", "Expiration": "2100-01-01T00:00:00Z"}
    fetched = []

    def fault(method, path):
        if path == "/credentials":
            fetched.append(path)
            return 200, json.dumps(fields).encode()
        return (400, EXPIRED_TOKEN) if method == "PUT" and len(fetched) == 1 else None

    store.fault = fault
    site.kv("backup", "create", "s3://backups/kv")


def test_fixed_credentials_that_have_expired_are_not_tried_again(site, store):
    store.fault = lambda *_: (400, EXPIRED_TOKEN)
    assert b"ExpiredToken" in site.run(KV, "backup", "create", "s3://backups/kv", exits=3).stderr


def test_a_prune_removes_the_files_of_an_unfinished_backup_only_on_request(site, store):
    prune = KV, "backup", "prune", "s3://backups/kv", "--keep-full", 1
    site.kv("backup", "create", "s3://backups/kv")
    store.files = {path: body for path, body in store.files.items() if "kv/1/" in path}
    assert b"s3://backups/kv/1 has" in site.run(*prune, exits=1).stderr
    site.run(*prune, "--unfinished", "--dry-run")
    assert json.loads(site.run(*prune, "--unfinished", "--json").stdout)["files"] > 0
    assert not store.files
    # The folder is another repository.
    site.kv("backup", "create", "s3://backups/kv/1")
    assert b"unfinished" not in site.run(*prune, "--unfinished", exits=1).stderr
    site.kv("backup", "verify", "s3://backups/kv/1")


def test_verify_reports_no_damage_if_a_prune_takes_a_file_that_has_only_deletes(site, store):
    site.kv("put", "brief", "x")
    site.kv("backup", "create", "s3://backups/kv")
    site.kv("delete", "brief")
    site.kv("backup", "create", "s3://backups/kv")
    site.kv("backup", "create", "s3://backups/kv", "--full")

    def prune_first(method, path):
        if method == "GET" and "kv/2/" in path and "/data-" in path:
            store.fault = lambda *_: None
            site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1)

    store.fault = prune_first
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1, 3]


def test_a_prune_notices_that_accepted_deletes_remove_nothing(site, store):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    prune = KV, "backup", "prune", "s3://backups/kv", "--keep-full", 1
    store.delete_answers = [(204, b"")] * 100
    assert b"still has the file" in site.run(*prune, exits=3).stderr
    store.delete_answers = []
    site.run(*prune)
    assert not [path for path in store.files if "kv/1/" in path]


@pytest.mark.parametrize(("options", "exits"), [([], 0), (["--full", "--no-reuse"], 7)])
def test_a_backup_notices_a_prune_just_before_its_manifest(site, store, options, exits):
    def prune_first(method, path):
        if method == "PUT" and path.endswith("kv/manifests/1"):
            site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1, "--unfinished")

    store.fault = prune_first
    site.kv("backup", "create", "s3://backups/kv", *options, exits=exits)
    site.kv("backup", "verify", "s3://backups/kv", "--backup", "latest", exits=exits)


@pytest.mark.parametrize("answer", [(400, EXPIRED_TOKEN), (403, b"<Error><Code>InvalidAccessKeyId</Code></Error>")])
def test_a_refused_renewal_of_credentials_is_not_blamed_on_the_store(site, store, monkeypatch, tmp_path, answer):
    use_credential_service(site, store, monkeypatch, tmp_path, lambda: (401 if store.files else 200, "token"))
    of_service = store.fault
    store.fault = lambda method, path: of_service(method, path) or (answer if store.files else None)
    message = site.run(KV, "backup", "create", "s3://backups/kv", exits=5).stderr
    assert b"cannot get credentials" in message
    assert b"AWS_CONTAINER_CREDENTIALS_FULL_URI" in message


@pytest.mark.parametrize("answer", [(507, b""), (403, b"<Error><Code>QuotaExceeded</Code></Error>")])
def test_a_prune_frees_a_full_store(site, store, answer):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    room = len(store.files)
    store.fault = lambda method, _: answer if method == "PUT" and len(store.files) >= room else None
    assert site.doc("backup", "prune", "s3://backups/kv", "--keep-full", 1)["kept"] == [2]


def test_a_prune_removes_nothing_unless_the_store_has_its_marker(site, store):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    store.fault = lambda method, _: (200, b"") if method == "PUT" else None
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1, exits=3)
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1, 2]


def test_a_file_that_a_listing_omits_is_not_called_missing(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    store.unlisted = "/data-"
    site.kv("backup", "create", "s3://backups/kv")
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1, 2]


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(lambda method, _: (200, b"") if method == "PUT" else None, id="keeps nothing"),
        pytest.param(lambda method, path: (200, b"") if method == "PUT" and "/data-" in path else None, id="drops one"),
        pytest.param(lambda *_: (200, b"<html>Please log in</html>"), id="login page"),
    ],
)
def test_a_backup_fails_if_the_store_does_not_return_its_files(site, store, fault):
    store.fault = fault
    assert b"returns something else" in site.run(KV, "backup", "create", "s3://backups/kv", exits=3).stderr


def test_answers_need_no_length(site, store):
    store.sends_length = False
    site.kv("backup", "create", "s3://backups/kv")
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]


def test_a_prune_repeats_a_delete_that_a_proxy_has_answered(site, store):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    store.delete_answers = [(200, b'{"status": "maintenance"}', "application/json")] * 3
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1)
    assert [path for path in store.files if "kv/1/" in path] == []


def test_a_prune_that_may_not_remove_a_file_is_partly_applied(site, store):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    store.delete_answers = [(403, b"<Error><Code>AccessDenied</Code></Error>")]
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1, exits=6)
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1)
    assert [path for path in store.files if "kv/1/" in path] == []


def test_a_star_excludes_an_ip_address_from_the_proxy(site, store, monkeypatch):
    # As a proxy, the store would get whole URLs instead of paths.
    monkeypatch.setitem(site.environment, "HTTP_PROXY", site.environment["AWS_ENDPOINT_URL"])
    monkeypatch.setitem(site.environment, "NO_PROXY", "*")
    site.kv("backup", "create", "s3://backups/kv")
    assert all(path.startswith("/") for path in store.files)


def test_a_container_gets_its_credentials_without_the_proxy(site, store, monkeypatch, tmp_path):
    use_credential_service(site, store, monkeypatch, tmp_path, lambda: (200, "session"))
    # The service answers only a plain path, and a proxy would get the whole URL.
    monkeypatch.setitem(site.environment, "HTTP_PROXY", site.environment["AWS_ENDPOINT_URL"])
    monkeypatch.setitem(site.environment, "NO_PROXY", "")
    site.kv("backup", "ls", "s3://backups/kv")


def test_a_proxy_that_is_down_is_named(site, store):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        proxy = f"http://127.0.0.1:{unused.getsockname()[1]}"
        failed = site.run(KV, "backup", "ls", "s3://backups/kv", exits=3, HTTP_PROXY=proxy, NO_PROXY="")
    assert b"HTTP_PROXY" in failed.stderr


def test_an_error_page_is_quoted_without_the_session_token(site, store):
    store.proxy_answers = [(403, b"Blocked. x-amz-security-token: a-session-token")]
    failed = site.run(KV, "backup", "ls", "s3://backups/kv", exits=5, AWS_SESSION_TOKEN="a-session-token")
    assert b"Blocked" in failed.stderr
    assert b"a-session-token" not in failed.stderr


def test_an_error_page_is_quoted_without_an_escaped_session_token(site, store):
    token = "firstpiece/secondpiece+lastpiece=="
    store.proxy_answers = [(403, b"Blocked. " + urllib.parse.quote(token, safe="").encode())]
    failed = site.run(KV, "backup", "ls", "s3://backups/kv", exits=5, AWS_SESSION_TOKEN=token)
    assert b"Blocked" in failed.stderr
    assert b"piece" not in failed.stderr


def test_an_error_page_keeps_the_words_that_the_authorization_header_has_too(site, store):
    store.proxy_answers = [(403, b"<Error><Code>SignatureDoesNotMatch</Code></Error>")]
    assert b"SignatureDoesNotMatch" in site.run(KV, "backup", "ls", "s3://backups/kv", exits=5).stderr


def test_a_store_that_ignores_conditions_keeps_the_manifest_of_a_faster_run(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    theirs, store.files = store.files, {}

    def finish_other_run(method, path):
        if method == "PUT" and "/data-" in path:
            store.files |= theirs

    store.fault = finish_other_run
    assert b"ignores If-None-Match" in site.run(KV, "backup", "create", "s3://backups/kv", exits=3).stderr
    assert store.files.items() >= theirs.items()


def test_a_restore_deletes_nothing_while_it_cannot_look_for_its_repository_in_the_target(site, store, cluster):
    site.kv("backup", "create", "s3://backups/kv")
    target = cluster(3)
    target.environment |= {name: it for name, it in site.environment.items() if name.startswith("AWS_")}
    target.kv("bucket", "create", "backups", "-r", 3)
    target.kill(["n3"])
    words = "restore", "s3://backups/kv", "--existing", "replace", "--delete", "--timeout", "1s"
    assert b"whether the repository is stored in this cluster" in target.run(KV, *words, exits=3).stderr


def test_a_store_may_throttle_the_first_requests(site, store):
    store.proxy_answers = [(429, b"")] * 12
    site.kv("backup", "create", "s3://backups/kv")


def test_a_file_is_read_whatever_its_date(site, store, monkeypatch):
    site.kv("backup", "create", "s3://backups/kv")
    monkeypatch.setattr(Store, "date_time_string", lambda *_: "yesterday")
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]


def test_a_prune_whose_last_listing_is_refused_is_partly_applied(site, store, monkeypatch):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    remove = Store.do_DELETE

    def remove_and_revoke(handler):
        store.proxy_answers = [(403, b"<Error><Code>InvalidAccessKeyId</Code></Error>")] * 9
        remove(handler)

    monkeypatch.setattr(Store, "do_DELETE", remove_and_revoke)
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", "1", exits=6)


def test_a_wrong_address_is_explained(site, store):
    store.fault = lambda method, _: (307, b"") if method == "PUT" else None
    assert b"redirect" in site.run(KV, "backup", "create", "s3://backups/kv", exits=3).stderr
    site.environment["AWS_ENDPOINT_URL"] += "?region=1"
    site.kv("backup", "create", "s3://backups/kv", exits=2)


def test_a_slash_after_a_virtual_host_is_kept_only_for_backups_that_were_made_with_it(site, store):
    site.environment["AWS_ENDPOINT_URL"] += "/"
    # The host 127.0.0.1 begins with this bucket's name.
    repository = "s3://127/kv"
    site.kv("backup", "create", repository)
    assert not any(path.startswith("//") for path in store.files)

    store.files = {f"/{path}": body for path, body in store.files.items()}
    site.kv("backup", "create", repository)
    assert all(path.startswith("//") for path in store.files)
    assert site.doc("backup", "verify", repository)["intact"] == [1, 2]


@pytest.mark.parametrize("body", [b"", b'{"maintenance":true}'])
def test_one_wrong_answer_does_not_make_a_backup_damaged(site, store, body):
    site.kv("backup", "create", "s3://backups/kv")
    answers = [(200, body)]
    store.fault = lambda _, path: answers.pop() if answers and "/data-" in path else None
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]
    assert not answers


def test_a_prune_keeps_the_files_that_other_programs_have_put_beside_a_backup(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    checksum = next(path for path in store.files if "/data-" in path) + ".sha256"
    store.files[checksum] = b"0123"
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1)
    assert checksum in store.files


def test_a_backup_does_not_skip_the_checks_of_a_manifest_that_reads_as_damaged_at_first(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    manifest = next(body for path, body in store.files.items() if path.endswith("manifests/1"))
    answers = [(200, b"x" + manifest[1:])] * 2
    store.fault = lambda _, path: answers.pop() if answers and path.endswith("manifests/1") else None
    site.kv("backup", "create", "s3://backups/kv", "--prefix", "another-scope", exits=2)


def test_a_store_may_list_only_its_first_page(site, store):
    site.kv("backup", "create", "s3://backups/kv")
    store.page_files = 1
    assert b"warning" not in site.run(KV, "backup", "create", "s3://backups/kv").stderr
    site.kv("backup", "create", "s3://backups/kv", "--full")
    site.kv("backup", "prune", "s3://backups/kv", "--keep-full", 1)
    assert [path for path in store.files if "kv/1/" in path] == []


def test_a_missing_bucket_is_not_a_missing_file(site, store):
    for _ in range(2):
        site.kv("backup", "create", "s3://backups/kv", "--full")
    answer = 404, b"<Error><Code>NoSuchBucket</Code></Error>"
    store.delete_answers = [answer]
    # The marker is written before the first removal, so the prune is partly applied.
    assert b"NoSuchBucket" in site.run(KV, "backup", "prune", "s3://backups/kv", "--keep-full", 1, exits=6).stderr
    store.fault = lambda _, path: answer if "/data-" in path else None
    site.kv("backup", "verify", "s3://backups/kv", exits=2)


def test_the_first_timeout_is_reported(site, store):
    stalls = [12]
    store.fault = lambda _, path: time.sleep(stalls.pop()) if stalls and "/data-" in path else None
    assert b"Trying again" in site.run(KV, "backup", "create", "s3://backups/kv", AWS_TIMEOUT="11s").stderr


def test_a_variable_that_is_not_utf8_is_refused(site, store):
    said = site.run(
        KV, "backup", "ls", "s3://backups/kv", exits=2, AWS_WEB_IDENTITY_TOKEN_FILE=os.fsdecode(b"t\xf6ken")
    )
    assert b"AWS_WEB_IDENTITY_TOKEN_FILE is not UTF-8" in said.stderr


@pytest.mark.parametrize(
    ("variables", "named"),
    [
        ({"AWS_SSE_KMS_KEY_ID": "key"}, b"=aws:kms"),
        ({"AWS_SSE_KMS_KEY_ID": "key", "AWS_SERVER_SIDE_ENCRYPTION": "AES256"}, b"=aws:kms"),
        ({"AWS_SSE_CUSTOMER_KEY_BASE64": "a2V5", "AWS_SERVER_SIDE_ENCRYPTION": "aws:kms"}, b"=sse-c"),
        ({"AWS_SSE_CUSTOMER_KEY_BASE64": "a2V5\r", "AWS_SERVER_SIDE_ENCRYPTION": "sse-c"}, b"KEY_BASE64 is not"),
        ({"AWS_ALLOW_HTTP": "false"}, b"AWS_ALLOW_HTTP"),
    ],
)
def test_a_setting_for_encryption_is_not_ignored(site, store, variables, named):
    assert named in site.run(KV, "backup", "create", "s3://backups/kv", exits=2, **variables).stderr
    assert not store.files


@pytest.mark.parametrize("answer", ["cut off", "empty", "not found"])
def test_a_few_wrong_answers_for_a_listed_file_are_no_damage(site, store, answer):
    site.kv("backup", "create", "s3://backups/kv")
    store.sends_length, left = False, [3]

    def fault(_, path):
        if "/data-" not in path or left[0] == 0:
            return None
        left[0] -= 1
        return {"cut off": (200, store.files[path][:-5]), "empty": (200, b""), "not found": (404, b"")}[answer]

    store.fault = fault
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]
    assert left == [0]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("HTTP_PROXY", "http://127.0.0.1:1\r"),
        ("HTTP_PROXY", "http://127.0.0.1:312800"),
        ("AWS_PROXY_URL", "htp://127.0.0.1:1"),
        ("AWS_SERVER_SIDE_ENCRYPTION", "sse:kms"),
        ("AWS_HTTP2_MAX_FRAME_SIZE", "1"),
        ("AWS_TIMEOUT", "600"),
        ("AWS_CHECKSUM_ALGORITHM", "crc32"),
    ],
)
def test_a_mistyped_setting_is_named(site, store, name, value):
    refused = site.run(KV, "backup", "create", "s3://backups/kv", exits=2, NO_PROXY="", **{name: value})
    assert name.encode() in refused.stderr
    assert not store.files


def test_a_proxy_counts_only_if_the_store_is_not_excluded_from_it(site, store):
    hidden = {"HTTP_PROXY": "", "http_proxy": "http://127.0.0.1:1", "ALL_PROXY": ""}
    site.kv("backup", "create", "s3://backups/kv", exits=2, NO_PROXY="", **hidden)
    site.kv("backup", "create", "s3://backups/kv", NO_PROXY="127.0.0.1", HTTP_PROXY="socks://127.0.0.1:1")


def test_a_length_that_no_file_has_is_not_allocated(site, store, monkeypatch):
    site.kv("backup", "create", "s3://backups/kv")
    send_header, lengths = Store.send_header, [2**50]

    def announce_once(handler, name, value):
        is_wrong = name == "Content-Length" and "/data-" in handler.path and lengths
        send_header(handler, name, lengths.pop() if is_wrong else value)

    monkeypatch.setattr(Store, "send_header", announce_once)
    # The body must arrive in several pieces.
    store.fault = lambda _, path: (200, bytes(1_000_000)) if lengths and "/data-" in path else None
    assert site.doc("backup", "verify", "s3://backups/kv")["intact"] == [1]
    assert not lengths


def test_a_listing_that_does_not_advance_is_reported(site, store, monkeypatch):
    page = b"<ListBucketResult><NextContinuationToken>a&amp;b</NextContinuationToken></ListBucketResult>"
    monkeypatch.setattr(Store, "listing", lambda *_: page)
    process = site.spawn("sh", "-c", f"exec {KV} backup ls s3://backups/kv 2>&1", stdout=subprocess.PIPE)
    assert b"does not advance" in process.stdout.readline()
    process.kill()


@contextlib.contextmanager
def serving_https(site, handler):
    """Yields the server's address. Its certificate is in ``store.pem``."""
    request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=store -keyout key -out store.pem"
    extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE"
    site.run("openssl", *request.split(), *extensions.split())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(site.dir / "store.pem", site.dir / "key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as secure:
        secure.socket = tls.wrap_socket(secure.socket, server_side=True)
        secure.sends_length = True
        threading.Thread(target=secure.serve_forever, daemon=True).start()
        try:
            yield f"https://127.0.0.1:{secure.server_port}"
        finally:
            secure.shutdown()


def test_a_web_identity_token_is_sent_in_a_form(site, store, monkeypatch):
    requests = []

    class Sts(Store):
        @override
        def do_POST(self):
            form = urllib.parse.parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            requests.append((self.path, form["Action"], form["WebIdentityToken"]))
            fields = "<AccessKeyId>a</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>"
            answer = f"<Credentials>{fields}<Expiration>2099-01-01T00:00:00Z</Expiration></Credentials>"
            for element in "AssumeRoleWithWebIdentityResult", "AssumeRoleWithWebIdentityResponse":
                answer = f"<{element}>{answer}</{element}>"
            self.answer(200, answer.encode())

    for variable in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.delitem(site.environment, variable)
    (site.dir / "identity").write_text("a+token")
    variables = {"AWS_WEB_IDENTITY_TOKEN_FILE": "identity", "AWS_ROLE_ARN": "arn:aws:iam::1:role/kv"}
    with serving_https(site, Sts) as url:
        site.kv("backup", "create", "s3://backups/kv", AWS_ENDPOINT_URL_STS=url, SSL_CERT_FILE="store.pem", **variables)
    assert requests == [("/", ["AssumeRoleWithWebIdentity"], ["a+token"])]


def test_an_authority_that_is_not_read_is_not_called_absent(site, store):
    with serving_https(site, Store) as url:
        (site.dir / "marked.pem").write_bytes(b"\xef\xbb\xbf" + (site.dir / "store.pem").read_bytes())
        variables = {"AWS_ENDPOINT_URL": url, "SSL_CERT_FILE": "marked.pem"}
        assert b"byte order mark" in site.run(KV, "backup", "ls", "s3://backups/kv", exits=None, **variables).stderr


def test_a_redirect_from_https_to_http_is_not_followed(site, store):
    plain_requests = []
    store.fault = lambda _, path: plain_requests.append(path)
    store.proxy_answers = [(200, b"<ListBucketResult/>")]

    class Redirect(Store):
        @override
        def do_GET(self):
            self.send_response(301)
            self.send_header("Location", f"http://127.0.0.1:{store.server_port}{self.path}")
            self.end_headers()

    with serving_https(site, Redirect) as url:
        variables = {"AWS_ENDPOINT_URL": url, "SSL_CERT_FILE": "store.pem"}
        listed = site.run(KV, "backup", "ls", "s3://backups/kv", exits=None, **variables)
    assert listed.returncode != 0
    assert b"certificate" not in listed.stderr
    assert store.proxy_answers
    assert not plain_requests
