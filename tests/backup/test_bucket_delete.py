"""The question of ``kv bucket delete --force`` on a terminal."""

import os
import pty
import subprocess

from harness import KV


def test_a_forced_delete_asks_unless_it_is_told_yes(cluster):
    site = cluster(1)

    def delete(typed, *options):
        keyboard, screen = pty.openpty()
        os.write(keyboard, typed)
        words = [KV, "bucket", "delete", "shop", "--force", *options]
        done = subprocess.run(words, env=site.environment, stdin=screen, stdout=screen, stderr=screen, check=False)
        os.close(keyboard)
        os.close(screen)
        return done.returncode

    for typed, options in (b"y\n", []), (b"n\n", ["--yes"]):
        site.kv("bucket", "create", "shop")
        site.kv("put", "order", "paid", "-b", "shop")
        assert delete(b"n\n") == delete(b"n\n", "--json") == 5
        assert site.kv("get", "order", "-b", "shop") == b"paid"
        assert delete(typed, *options) == 0
        site.kv("bucket", "show", "shop", exits=1)


def test_a_forced_delete_admits_the_keys_that_it_has_deleted(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "shop")
    site.load("shop", ["eu/1", "us/1"])
    token = site.kv("auth", "create", "eu", "--bucket", "shop:admin,read", "--bucket", "shop/eu/:write")
    (site.dir / "token").write_bytes(token)
    site.kv("bucket", "delete", "shop", "--force", "--yes", "--token-file", "token", exits=6)
