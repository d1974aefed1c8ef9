"""Steps that create, configure and delete buckets."""

from harness import code, until
from model import SIBLINGS, Bucket
from spelling import xml_number, xml_text
from world import equal_soon

OBJECT_BUCKETS = ["docs", "site"]


def draw_bucket(world):
    """The name of a bucket for S3 objects."""
    if len(world.buckets) == 1:
        create_bucket(world)
    return world.dice.choice(sorted(set(world.buckets) - {SIBLINGS}))


def insist(call, accepted=(), **arguments):
    """Repeats an S3 call that changes nothing when it is repeated."""
    until(lambda: code(call, **arguments) in (None, *accepted))


def create_bucket(world):
    if names := sorted(set(OBJECT_BUCKETS) - set(world.buckets)):
        name = world.dice.choice(names)
        world.note(name)
        if world.dice.random() < 0.5:
            insist(world.draw_s3().create_bucket, ["BucketAlreadyOwnedByYou"], Bucket=name)
        else:
            world.source.eventually("bucket", "create", name, "--rule", "consensus")
        world.serial += 1
        world.buckets[name] = Bucket(generation=world.serial)


def delete_bucket(world):
    name = draw_bucket(world)
    world.note(name)
    world.source.settle()
    world.source.kv("bucket", "delete", name, "--force")
    del world.buckets[name]


def set_versioning(world):
    name, status = draw_bucket(world), world.dice.choice(["Enabled", "Enabled", "Suspended"])
    world.note(name, status)
    insist(world.draw_s3().put_bucket_versioning, Bucket=name, VersioningConfiguration={"Status": status})
    world.buckets[name].versioning = status.lower()


def configure(world):
    name, s3, setting = draw_bucket(world), world.draw_s3(), world.dice.choice(["tag", "lifecycle", "public"])
    configuration = world.buckets[name].configuration
    world.note(name, setting)
    if setting in configuration and world.dice.random() < 0.6:
        calls = {
            "tag": s3.delete_bucket_tagging,
            "lifecycle": s3.delete_bucket_lifecycle,
            "public": lambda **bucket: s3.put_bucket_acl(**bucket, ACL="private"),
        }
        insist(calls[setting], Bucket=name)
        del configuration[setting]
    elif setting == "public":
        insist(s3.put_bucket_acl, Bucket=name, ACL="public-read")
        configuration[setting] = True
    elif setting == "tag":
        value = world.dice.choice(["web", "a+b", "a b/ü"])
        tag = f"<Tag><Key>team</Key><Value>{xml_text(world.dice, value)}</Value></Tag>"
        put_document(world, f"/{name}?tagging", f"<Tagging><TagSet>{tag}</TagSet></Tagging>", True)
        configuration[setting] = value
    else:
        put_lifecycle(world, name)
    equal_soon(lambda: world.source.read_configuration(name), configuration, "the configuration differs")


def put_lifecycle(world, name):
    prefix, days = world.dice.choice(world.keys), world.dice.randint(10, 999)
    number, is_valid = xml_number(world.dice, days)
    rule = (
        f"<Filter><Prefix>{xml_text(world.dice, prefix)}</Prefix></Filter>"
        f"<Status>Enabled</Status><Expiration><Days>{number}</Days></Expiration>"
    )
    put_document(
        world, f"/{name}?lifecycle", f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>", is_valid
    )
    if is_valid:
        world.buckets[name].configuration["lifecycle"] = prefix, days


def put_document(world, path, body, is_valid):
    world.note(body)
    answer = until(lambda: (it := world.send_xml("PUT", path, body)).status < 500 and it)
    assert (answer.status < 300) == is_valid, f"status {answer.status}: {answer.text}"
