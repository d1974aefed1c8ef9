"""Steps that put, copy and delete values, natively and through S3."""

from http.client import IncompleteRead
from urllib.parse import quote

import botocore.exceptions
import buckets
from harness import raw
from model import MIB, SIBLINGS, Version, content
from spelling import copy_source, xml_text
from world import ANCHOR

import kvorum


class Unavailable(Exception):
    """A request has failed because of a node that is down. It may have been applied."""


def check_status(answer, expected):
    if answer.status >= 500:
        raise Unavailable
    assert answer.status in expected, f"status {answer.status}: {answer.text}"


def write(world, name, changes, request):
    """Makes a request that gives keys new versions. After a failure, each key must have its old or its new ones."""
    bucket = world.buckets[name]
    world.note(name, changes)
    for _ in range(20):
        try:
            request()
            break
        except (Unavailable, kvorum.KvorumError, botocore.exceptions.ClientError) as error:
            world.note(repr(error))
        # The read also decides a consensus write that is still open.
        world.source.settle()
        found = {key: world.source.read_key(name, key) for key in changes}
        assert all(found[key] in (changes[key], bucket.keys.get(key, [])) for key in changes), found
        if any(found[key] != bucket.keys.get(key, []) for key in changes):
            changes = found
            break
    else:
        raise AssertionError("the request fails although all nodes are up")
    for key, versions in changes.items():
        bucket.set(key, versions)
        assert world.source.read_key(name, key) == versions, f"{key!r} differs after the write"


def put_anchor(world):
    put_siblings(world, ANCHOR)


def put_siblings(world, key=None):
    size = world.draw_size() if key is None else world.draw_size() % MIB
    key = key or world.dice.choice(world.keys)
    bucket, before = world.source.bucket(SIBLINGS), world.buckets[SIBLINGS].keys.get(key, [])
    is_sibling = len(before) < 3 and world.dice.random() < 0.4

    def put():
        read = bucket.get(key.encode(), any_size=True, strict=True)
        how = {"sibling": True} if is_sibling else {"context": read.context}
        bucket.put_from(key.encode(), content(size), strict=True, **how)

    write(world, SIBLINGS, {key: sorted([*before * is_sibling, Version(size)])}, put)


def put_object(world):
    name, key, size, s3 = buckets.draw_bucket(world), world.dice.choice(world.keys), world.draw_size(), world.draw_s3()
    requests = [
        lambda: s3.put_object(Bucket=name, Key=key, Body=content(size)),
        lambda: world.source.bucket(name).put_from(key.encode(), content(size)),
    ]
    write(world, name, {key: world.buckets[name].after_write(key, size)}, world.dice.choice(requests))


def delete(world):
    name, key = world.dice.choice(sorted(world.buckets)), world.dice.choice(world.keys)
    bucket = world.source.bucket(name)

    def delete():
        read = bucket.get(key.encode(), any_size=True, strict=True)
        bucket.delete(key.encode(), context=read.context if name == SIBLINGS else None, strict=True)

    if world.buckets[name].current(key):
        write(world, name, {key: world.buckets[name].after_write(key, 0)}, delete)


def delete_objects(world):
    name, keys = buckets.draw_bucket(world), world.dice.sample(world.keys, 2)
    body = "".join(f"<Object><Key>{xml_text(world.dice, key)}</Key></Object>" for key in keys)
    world.note(body)

    def delete():
        answer = world.send_xml("POST", f"/{name}?delete", f"<Delete>{body}</Delete>")
        check_status(answer, {200})
        if "<Error>" in answer.text:
            raise Unavailable

    write(world, name, {key: world.buckets[name].after_write(key, 0) for key in keys}, delete)


def delete_version(world):
    name, key = buckets.draw_bucket(world), world.dice.choice(world.keys)
    bucket, versions = world.source.bucket(name), world.buckets[name].keys.get(key, [])
    if versions and world.buckets[name].versioning != "off":
        index = world.dice.randrange(len(versions))
        revision = bucket.versions(key.encode())[-1 - index].revision
        rest = versions[:index] + versions[index + 1 :]
        write(world, name, {key: rest}, lambda: bucket.delete_version(key.encode(), revision))


def copy_object(world):
    origin, name = buckets.draw_bucket(world), buckets.draw_bucket(world)
    old, new = world.dice.sample(world.keys, 2)
    version, source = world.buckets[origin].current(old), copy_source(world.dice, origin, old)
    world.note(source)
    if version and version.is_lost:
        return

    def copy_it():
        path, headers = f"/{name}/{quote(new)}", {"x-amz-copy-source": source}
        try:
            answer = raw(world.source, world.draw_s3(), "PUT", path, "", headers)
        except IncompleteRead as cut:
            # A copy that fails after its early 200 sends the error, and then closes the connection.
            if b"<Error>" not in cut.partial:
                raise
            raise Unavailable(cut.partial) from cut
        check_status(answer, {200} if version else {404})
        assert not version or "<CopyObjectResult" in answer.text, answer.text

    bucket = world.buckets[name]
    write(world, name, {new: bucket.after_write(new, version.size) if version else bucket.keys.get(new, [])}, copy_it)
