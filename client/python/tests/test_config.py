"""A program finds its cluster where ``kv`` finds it, however the files were saved, and no error shows a secret."""

import asyncio
import base64
import codecs
from pathlib import Path
from typing import Any

import pytest
from scripted import Node

import kvorum
from kvorum import aio, config, messages
from kvorum.endpoint import _revoked_serials

TOKEN = "kvorum_" + "1" * 16 + "_" + "a" * 64
ID = "00ab00000000000000000000000000ff"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("KVORUM_ENDPOINTS", "KVORUM_TOKEN", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    directory = tmp_path / ".config" / "kvorum"
    directory.mkdir(parents=True)
    return directory


def endpoints() -> list[str]:
    return [str(endpoint) for endpoint in config.find().endpoints]


def test_the_environment_wins_over_the_file_over_the_ports_of_kv_dev(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert endpoints()[:2] == ["127.0.0.1:7401", "127.0.0.1:7411"]
    (home / "config.toml").write_text('cluster = "shop"\nendpoints = ["f:1"]')
    assert endpoints() == ["f:1"]
    assert config.find().cluster == "shop"
    monkeypatch.setenv("KVORUM_ENDPOINTS", "\ufeff 'a:1', 'b:2/'\tplain://c:3 \r\n")
    assert endpoints() == ["a:1", "b:2", "c:3"]
    monkeypatch.setenv("KVORUM_ENDPOINTS", "'a:1', 'b:2'")
    assert endpoints() == ["a:1", "b:2"]
    assert config.find().cluster is None, "that is the file's"
    monkeypatch.setenv("XDG_CONFIG_HOME", "relative")
    monkeypatch.delenv("KVORUM_ENDPOINTS")
    assert endpoints() == ["f:1"], "a relative path does not count"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    assert endpoints()[0] == "127.0.0.1:7401"


def test_a_config_file_without_usable_endpoints_does_not_lead_to_kv_dev(home: Path) -> None:
    (home / "config.toml").symlink_to(home / "unmounted")
    with pytest.raises(ValueError, match="cannot be read"):
        endpoints()
    (home / "unmounted").write_text("")
    with pytest.raises(ValueError, match="lists no endpoints"):
        endpoints()


def test_the_file_is_taken_however_it_was_saved(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = f'# größer\r\nendpoints = [" {ID}@h:7401/ "]\r\ntoken_file = "token"\r\n'
    for saved in (
        text.encode(),
        text.encode("utf-8-sig"),
        codecs.BOM_UTF16_LE + text.encode("utf-16-le"),
        text.encode("utf-16"),
    ):
        (home / "config.toml").write_bytes(saved)
        (home / "token").write_bytes(codecs.BOM_UTF8 + f'"{TOKEN}" \r\n'.encode())
        found = config.find()
        assert (endpoints(), found.token) == ([f"{ID}@h:7401"], TOKEN)
    monkeypatch.setenv("KVORUM_ENDPOINTS", "h:7401")
    assert endpoints() == [f"{ID}@h:7401", "h:7401"], "with the file's id, and for a node that took the address over"
    assert config.find().token == TOKEN
    monkeypatch.setenv("KVORUM_ENDPOINTS", "127.0.0.1:7401")
    assert config.find().token == "", "the file's token is not for other nodes"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f'token = "{TOKEN}"', "token_file"),
        (f'endpoints = ["{TOKEN}"]', "port"),
        (f'endpoints = ["{TOKEN}@h:1"]', "node id"),
        ('endpoints = "h:1"', "list"),
        ('endpoints = ["http://h:1"]', "scheme"),
        ("endpoints = [", "Invalid value"),
        ('endpoints = []\nca = "missing.pem"', "missing.pem"),
        ('endpoints = []\nca = "config.toml"', "PEM"),
        ('endpoints = []\nkey = "client.key"', "belong together"),
        (f'endpoints = ["{ID}@h:1"]\ntoken_file = "config.toml"', "not an access token"),
        (f'endpoints = ["{ID}@h:1"]\ntoken_file = "missing"', "missing"),
        ("# gr\udcf6\udcdfer", "UTF-8"),
    ],
)
def test_an_error_names_the_file_and_the_cause_and_shows_no_secret(home: Path, text: str, cause: str) -> None:
    (home / "config.toml").write_bytes(text.encode(errors="surrogateescape"))
    with pytest.raises(ValueError, match=cause) as raised:
        kvorum.connect()
    assert "config.toml" in str(raised.value)
    assert "a" * 16 not in str(raised.value)


def test_a_variable_that_makes_no_sense_is_named_and_a_token_is_not_shown_to_guessed_ports(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert home.exists()
    monkeypatch.setenv("KVORUM_TOKEN", "secret")
    with pytest.raises(ValueError, match=r"KVORUM_TOKEN: not an access token") as raised:
        kvorum.connect()
    assert "secret" not in str(raised.value)
    monkeypatch.setenv("KVORUM_TOKEN", TOKEN)
    with pytest.raises(ValueError, match="needs an explicit endpoint"):
        kvorum.connect()
    monkeypatch.setenv("KVORUM_ENDPOINTS", "h")
    with pytest.raises(ValueError, match=r"KVORUM_ENDPOINTS: h: .*port"):
        kvorum.connect()


def test_first_mistakes_with_an_endpoint_are_named() -> None:
    for given, cause in {
        "http://127.0.0.1:7401/": "plain://",
        "tls://127.0.0.1:7401": "ID@HOST:PORT",
        "127.0.0.1": "port",
        "2001:db8::1": "brackets",
        "h/path:1": "host",
        "shop@127.0.0.1:7401": "node id",
    }.items():
        with pytest.raises(ValueError, match=cause):
            kvorum.connect(given)
    with pytest.raises(ValueError, match="separate"):
        kvorum.Endpoint.parse("a:1,b:1")
    with pytest.raises(TypeError, match="separate"):
        kvorum.connect(["a:1", "b:1"])
    assert kvorum.Endpoint.parse("[::1]:7401").host == "::1"
    assert kvorum.Endpoint.parse(f"quic://{ID}@h:7401").node == bytes.fromhex(ID)


def test_several_endpoints_in_one_text_are_several(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(_request: Any) -> Any:
        return messages.PutDone(b"context", messages.Dot(1, 1), (), 2, 0, 2)

    async def main() -> None:
        async with Node(answer).running() as node:
            async with await aio.connect(f"127.0.0.1:1, {node.endpoint}") as client:
                await client.bucket().put(b"k", b"v")
            monkeypatch.setenv("KVORUM_ENDPOINTS", node.endpoint)
            async with await aio.connect() as client:
                await client.bucket().put(b"k", b"v")

    assert home.exists()
    asyncio.run(main())


def test_the_members_that_kv_remembers_count_while_the_file_lists_the_same_endpoints(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "Identity", lambda *files: files)
    (home / "config.toml").write_text(f'endpoints = ["tls://{ID}@h:1"]\nca = "authority.pem"')
    (home / "config.toml.members").write_text(f'configured = ["{ID}@h:1"]\nmembers = ["{ID}@h:1", "{ID}@h:2"]')
    assert endpoints() == [f"{ID}@h:1", f"{ID}@h:2"]
    assert not config.find().members.has_later_layout
    with (home / "config.toml.members").open("a") as members:
        members.write("\nhas_later_layout = true")
    monkeypatch.setenv("KVORUM_ENDPOINTS", "named:1")
    assert endpoints() == ["named:1"]
    assert config.find().members.has_later_layout, "the check also applies to endpoints from elsewhere"
    monkeypatch.delenv("KVORUM_ENDPOINTS")
    (home / "config.toml").write_text('endpoints = ["other:1"]\nca = "authority.pem"')
    assert endpoints() == ["other:1"]
    assert not config.find().members.has_later_layout


def test_a_directory_or_a_dangling_link_does_not_lead_to_kv_dev(home: Path) -> None:
    (home / "config.toml").mkdir()
    with pytest.raises(ValueError, match="cannot be read"):
        endpoints()
    (home / "config.toml").rmdir()
    home.rmdir()
    home.symlink_to("unmounted")
    with pytest.raises(ValueError, match="cannot be read"):
        endpoints()


def test_a_node_id_does_not_make_a_plaintext_endpoint_verified(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "config.toml").write_text(f'endpoints = ["{ID}@127.0.0.1:1"]\ntoken_file = "token"')
    (home / "token").write_text(TOKEN)
    for scheme, token in (("tls", TOKEN), ("plain", "")):
        monkeypatch.setenv("KVORUM_ENDPOINTS", f"{scheme}://{ID}@127.0.0.1:1")
        assert config.find().token == token


def test_a_revocation_list_that_would_be_skipped_is_an_error(tmp_path: Path) -> None:
    der = bytes([0x30, 13, 0x30, 11, 0x30, 0, 0x30, 0, 0x30, 5, 0x30, 3, 2, 1, 7])
    text = f"-----BEGIN X509 CRL-----\n{base64.b64encode(der).decode()}\n-----END X509 CRL-----\n"
    path = tmp_path / "revoked.pem"
    path.write_text(text + text)
    assert _revoked_serials(path) == {7}
    path.write_text(text[:-23] + text[25:])
    with pytest.raises(ValueError, match="revocation list is damaged"):
        _revoked_serials(path)
    for second in (text.encode("utf-16"), text.replace("-----", "----").encode(), text[24:].encode()):
        path.write_bytes(text.encode() + second)
        with pytest.raises(ValueError, match="a revocation list is damaged"):
            _revoked_serials(path)
