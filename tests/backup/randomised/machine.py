"""The steps of the randomised test. Each changes the real processes and the model, and compares what it can."""

import base64
import copy
import hashlib
import json
import random
import signal
import time
from urllib.parse import quote

import botocore.exceptions
import model
from harness import KV, code, raw, until
from model import MIB, SIBLINGS, Bucket, Repository, Version, content, versions_of
from spelling import copy_source, draw_keys, xml_number, xml_text

import kvorum

OBJECT_BUCKETS = ["docs", "site"]

# The mirror refuses to delete keys from an empty source. No step deletes this key.
ANCHOR = "anchor"

# Gateways cache a bucket's configuration, and a node may need a moment to learn of a change.
CONVERGES_S = 20


class Unavailable(Exception):
    """A request has failed because of a node that is down. It may have been applied."""


def equal_soon(read, expected, what):
    end = time.monotonic() + CONVERGES_S
    while (found := read()) != expected and time.monotonic() < end:
        time.sleep(0.1)
    assert found == expected, what


def check_status(answer, expected):
    if answer.status >= 500:
        raise Unavailable
    assert answer.status in expected, f"status {answer.status}: {answer.text}"


class Machine:
    def __init__(self, seed, source, target):
        self.dice, self.source, self.target = random.Random(seed), source, target
        self.keys = draw_keys(self.dice, 5)
        self.serial = 0
        self.buckets = {SIBLINGS: Bucket()}
        self.copies = {}
        """The target's buckets when the mirror had last caught up."""
        self.are_copies_current = True
        self.repository = Repository()
        self.replaced_disks = set()
        """Those since the last backup."""
        self.to = target.as_target()
        self.mirror = self.watch = None
        self.history = []
        self.put_anchor()
        self.create_bucket()

    def step(self):
        steps = {
            self.put_siblings: 8,
            self.put_object: 14,
            self.delete: 5,
            self.delete_objects: 4,
            self.delete_version: 2,
            self.copy_object: 7,
            self.configure: 12,
            self.set_versioning: 3,
            self.create_bucket: 2,
            self.delete_bucket: 1,
            self.back_up: 8,
            self.prune: 4,
            self.restore: 4,
            self.catch_up: 6,
            self.kill_or_start_tool: 3,
            self.stop_or_start_node: 2,
            self.cut_target: 1,
            self.replace_disk: 0.7,
            self.lose_value: 5,
            self.lose_copy: 2,
            self.lose_cluster: 0.7,
        }
        [step] = self.dice.choices(list(steps), list(steps.values()))
        self.history.append([step.__name__])
        step()

    def finish(self):
        self.catch_up()
        self.source.kv("backup", "verify", "repo", exits=0 if self.repository.backups else None)

    def note(self, *details):
        self.history[-1:] = [[*(self.history or [[]])[-1], *details]]

    # Writes

    def draw_size(self):
        self.serial += 1
        return self.serial + (MIB if self.dice.random() < 0.4 else 0)

    def draw_bucket(self):
        """The name of a bucket for S3 objects."""
        if len(self.buckets) == 1:
            self.create_bucket()
        return self.dice.choice(sorted(set(self.buckets) - {SIBLINGS}))

    def draw_s3(self):
        return self.dice.choice(self.source.gateways).s3

    def write(self, name, changes, request):
        """Makes a request that gives keys new versions. After a failure, each key must have its old or its new ones."""
        bucket = self.buckets[name]
        self.note(name, changes)
        for _ in range(20):
            try:
                request()
                break
            except (Unavailable, kvorum.KvorumError, botocore.exceptions.ClientError) as error:
                self.note(repr(error))
            # The read also decides a consensus write that is still open.
            self.source.settle()
            found = {key: self.source.read_key(name, key) for key in changes}
            assert all(found[key] in (changes[key], bucket.keys.get(key, [])) for key in changes), found
            if any(found[key] != bucket.keys.get(key, []) for key in changes):
                changes = found
                break
        else:
            raise AssertionError("the request fails although all nodes are up")
        for key, versions in changes.items():
            bucket.set(key, versions)
            assert self.source.read_key(name, key) == versions, f"{key!r} differs after the write"

    def put_anchor(self):
        self.put_siblings(ANCHOR)

    def put_siblings(self, key=None):
        size = self.draw_size() if key is None else self.draw_size() % MIB
        key = key or self.dice.choice(self.keys)
        bucket, before = self.source.bucket(SIBLINGS), self.buckets[SIBLINGS].keys.get(key, [])
        is_sibling = len(before) < 3 and self.dice.random() < 0.4

        def put():
            read = bucket.get(key.encode(), any_size=True, strict=True)
            how = {"sibling": True} if is_sibling else {"context": read.context}
            bucket.put_from(key.encode(), content(size), strict=True, **how)

        self.write(SIBLINGS, {key: sorted([*before * is_sibling, Version(size)])}, put)

    def put_object(self):
        name, key, size, s3 = self.draw_bucket(), self.dice.choice(self.keys), self.draw_size(), self.draw_s3()
        requests = [
            lambda: s3.put_object(Bucket=name, Key=key, Body=content(size)),
            lambda: self.source.bucket(name).put_from(key.encode(), content(size)),
        ]
        self.write(name, {key: self.buckets[name].after_write(key, size)}, self.dice.choice(requests))

    def delete(self):
        name, key = self.dice.choice(sorted(self.buckets)), self.dice.choice(self.keys)
        bucket = self.source.bucket(name)

        def delete():
            read = bucket.get(key.encode(), any_size=True, strict=True)
            bucket.delete(key.encode(), context=read.context if name == SIBLINGS else None, strict=True)

        if self.buckets[name].current(key):
            self.write(name, {key: self.buckets[name].after_write(key, 0)}, delete)

    def send_xml(self, method, path, body):
        digest = base64.b64encode(hashlib.md5(body.encode()).digest()).decode()
        return raw(self.source, self.draw_s3(), method, path, body, {"Content-MD5": digest})

    def delete_objects(self):
        name, keys = self.draw_bucket(), self.dice.sample(self.keys, 2)
        body = "".join(f"<Object><Key>{xml_text(self.dice, key)}</Key></Object>" for key in keys)
        self.note(body)

        def delete():
            answer = self.send_xml("POST", f"/{name}?delete", f"<Delete>{body}</Delete>")
            check_status(answer, {200})
            if "<Error>" in answer.text:
                raise Unavailable

        self.write(name, {key: self.buckets[name].after_write(key, 0) for key in keys}, delete)

    def delete_version(self):
        name, key = self.draw_bucket(), self.dice.choice(self.keys)
        bucket, versions = self.source.bucket(name), self.buckets[name].keys.get(key, [])
        if versions and self.buckets[name].versioning != "off":
            index = self.dice.randrange(len(versions))
            revision = bucket.versions(key.encode())[-1 - index].revision
            rest = versions[:index] + versions[index + 1 :]
            self.write(name, {key: rest}, lambda: bucket.delete_version(key.encode(), revision))

    def copy_object(self):
        origin, name = self.draw_bucket(), self.draw_bucket()
        old, new = self.dice.sample(self.keys, 2)
        version, source = self.buckets[origin].current(old), copy_source(self.dice, origin, old)
        self.note(source)
        if version and version.is_lost:
            return

        def copy_it():
            answer = raw(self.source, self.draw_s3(), "PUT", f"/{name}/{quote(new)}", "", {"x-amz-copy-source": source})
            check_status(answer, {200} if version else {404})
            if version and "<Error>" in answer.text:
                raise Unavailable

        bucket = self.buckets[name]
        self.write(name, {new: bucket.after_write(new, version.size) if version else bucket.keys.get(new, [])}, copy_it)

    # Buckets

    def insist(self, call, accepted=(), **arguments):
        """Repeats an S3 call that changes nothing when it is repeated."""
        until(lambda: code(call, **arguments) in (None, *accepted))

    def create_bucket(self):
        if names := sorted(set(OBJECT_BUCKETS) - set(self.buckets)):
            name = self.dice.choice(names)
            self.note(name)
            if self.dice.random() < 0.5:
                self.insist(self.draw_s3().create_bucket, ["BucketAlreadyOwnedByYou"], Bucket=name)
            else:
                self.source.eventually("bucket", "create", name, "--rule", "consensus")
            self.serial += 1
            self.buckets[name] = Bucket(generation=self.serial)

    def delete_bucket(self):
        name = self.draw_bucket()
        self.note(name)
        self.source.settle()
        self.source.kv("bucket", "delete", name, "--force")
        del self.buckets[name]

    def set_versioning(self):
        name, status = self.draw_bucket(), self.dice.choice(["Enabled", "Enabled", "Suspended"])
        self.note(name, status)
        self.insist(self.draw_s3().put_bucket_versioning, Bucket=name, VersioningConfiguration={"Status": status})
        self.buckets[name].versioning = status.lower()

    def configure(self):
        name, s3, setting = self.draw_bucket(), self.draw_s3(), self.dice.choice(["tag", "lifecycle", "public"])
        configuration = self.buckets[name].configuration
        self.note(name, setting)
        if setting in configuration and self.dice.random() < 0.6:
            calls = {
                "tag": s3.delete_bucket_tagging,
                "lifecycle": s3.delete_bucket_lifecycle,
                "public": lambda **bucket: s3.put_bucket_acl(**bucket, ACL="private"),
            }
            self.insist(calls[setting], Bucket=name)
            del configuration[setting]
        elif setting == "public":
            self.insist(s3.put_bucket_acl, Bucket=name, ACL="public-read")
            configuration[setting] = True
        elif setting == "tag":
            value = self.dice.choice(["web", "a+b", "a b/ü"])
            tag = f"<Tag><Key>team</Key><Value>{xml_text(self.dice, value)}</Value></Tag>"
            self.put_document(f"/{name}?tagging", f"<Tagging><TagSet>{tag}</TagSet></Tagging>", True)
            configuration[setting] = value
        else:
            self.put_lifecycle(name)
        equal_soon(lambda: self.source.read_configuration(name), configuration, "the configuration differs")

    def put_lifecycle(self, name):
        prefix, days = self.dice.choice(self.keys), self.dice.randint(10, 999)
        number, is_valid = xml_number(self.dice, days)
        rule = (
            f"<Filter><Prefix>{xml_text(self.dice, prefix)}</Prefix></Filter>"
            f"<Status>Enabled</Status><Expiration><Days>{number}</Days></Expiration>"
        )
        self.put_document(
            f"/{name}?lifecycle", f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>", is_valid
        )
        if is_valid:
            self.buckets[name].configuration["lifecycle"] = prefix, days

    def put_document(self, path, body, is_valid):
        self.note(body)
        answer = until(lambda: (it := self.send_xml("PUT", path, body)).status < 500 and it)
        assert (answer.status < 300) == is_valid, f"status {answer.status}: {answer.text}"

    # Backups

    def back_up(self):
        is_full = self.dice.random() < 0.5
        reuses = not is_full or self.dice.random() < 0.6
        if any(it.is_lost for *_, it in versions_of(self.buckets)):
            # Only all nodes together can tell that a value is lost.
            self.source.settle()
        if self.dice.random() < 0.2:
            self.kill_backup(is_full, reuses)
        if not self.try_backup(is_full, reuses):
            assert self.try_backup(is_full=True, reuses=False)

    def backup_command(self, is_full, reuses):
        return ["backup", "create", "repo", *["--full"] * is_full, *["--no-reuse"] * (not reuses)]

    def add_backup(self, backup):
        self.repository.backups.append(backup)
        self.replaced_disks.clear()

    def kill_backup(self, is_full, reuses):
        process = self.source.spawn(KV, *self.backup_command(is_full, reuses))
        time.sleep(self.dice.uniform(0, 0.15))
        process.kill()
        process.wait()
        backup = self.repository.next_backup(self.buckets, is_full, reuses)
        if (self.source.dir / f"repo/manifests/{backup.number}").exists():
            self.add_backup(backup)

    def try_backup(self, is_full, reuses):
        """Returns false if the backup is refused, as it must be."""
        backup = self.repository.next_backup(self.buckets, is_full, reuses)
        self.note(backup.number, is_full, reuses)
        if backup.number > 1 and reuses and self.repository.looks_lost(backup, len(self.replaced_disks)):
            self.source.kv(*self.backup_command(is_full, reuses), exits=5)
            return False
        done = self.source.doc(*self.backup_command(is_full, reuses), exits=7 if backup.left_out else 0)
        assert (done["backup"], done["keys"]) == (backup.number, len(backup.keys()))
        self.add_backup(backup)
        return True

    def prune(self):
        if not self.repository.backups:
            return
        keep_full = self.dice.choice([1, 1, 2])
        verify = self.source.spawn(KV, "backup", "verify", "repo")
        kept = self.source.doc("backup", "prune", "repo", "--keep-full", keep_full)["kept"]
        self.note(keep_full, kept)
        assert verify.wait() == 0, "a verify beside the prune has failed"
        assert self.repository.must_stay(keep_full) <= set(kept), "a backup that must stay was pruned"
        if not self.repository.backups[-1].left_out:
            assert self.repository.must_stay(keep_full) == set(kept), "too few backups were pruned"
        self.repository.backups = [it for it in self.repository.backups if it.number in kept]
        assert self.source.doc("backup", "verify", "repo")["intact"] == kept

    def restore(self, backup=None):
        if not self.repository.backups:
            return
        backup = backup or self.dice.choice(self.repository.backups)
        self.note(backup.number)
        self.source.settle()
        words = ["restore", "repo", "--backup", backup.number, "--existing", "replace", "--delete"]
        self.source.kv(*words, exits=7 if backup.left_out else 0)
        found = self.source.read_buckets(self.keys)
        for name, saved in backup.buckets.items():
            self.buckets[name] = self.check_restored(name, backup, found[name])
            configuration = self.buckets[name].configuration = dict(saved.configuration)
            if name != SIBLINGS:
                equal_soon(lambda name=name: self.source.read_configuration(name), configuration, "it is not restored")
        if ANCHOR not in self.buckets[SIBLINGS].keys:
            self.put_anchor()

    def check_restored(self, name, backup, found):
        """Returns the bucket's new state. The manual allows more versions than the backup has in two cases."""
        saved, before = backup.buckets[name], self.buckets.get(name)
        keeps_history = saved.versioning == "off" and before is not None and before.versioning != "off"
        assert found.versioning == (before if keeps_history else saved).versioning
        for key in {*saved.keys, *found.keys}:
            wanted, versions = saved.keys.get(key, []), found.keys.get(key, [])
            if any(it[:2] == (name, key) for it in backup.left_out):
                has_no_room = name != SIBLINGS and saved.versioning == "off" and versions
                assert has_no_room or set(wanted) <= set(versions), f"{key!r} lacks a restored version"
            elif keeps_history:
                current = found.current(key)
                assert [it.size for it in wanted] == ([current.size] if current else []), f"{key!r} is not restored"
                assert not (current and current.is_lost), f"{key!r} is still lost"
            else:
                assert versions == wanted, f"{key!r} is not restored"
        self.serial += 1
        found.generation = before.generation if before else self.serial
        return found

    # The mirror and the watch

    def start_tools(self):
        if not self.mirror:
            self.mirror = self.source.start("mirror", *self.to)["process"]
            self.are_copies_current = False
        if not self.watch:
            with (self.source.dir / "events").open("a") as events:
                self.watch = self.source.spawn(KV, "watch", "--json", "--state", "watch-state", stdout=events)

    def kill_or_start_tool(self):
        tool = self.dice.choice(["mirror", "mirror", "watch", "gateway", "start"])
        self.note(tool)
        if tool == "gateway":
            index = self.dice.randrange(len(self.source.gateways))
            self.source.gateways[index].process.kill()
            self.source.gateways[index] = self.source.open_gateway()
        elif tool == "start":
            self.target.heal()
            self.start_tools()
        else:
            self.kill(tool)

    def kill(self, tool):
        if process := getattr(self, tool):
            assert process.poll() is None, f"the {tool} has ended with {process.returncode}"
            process.kill()
            process.wait()
            setattr(self, tool, None)

    def catch_up(self):
        """Lets the mirror and the watch catch up, and compares both clusters with the model."""
        self.source.settle()
        self.target.heal()
        assert self.source.read_buckets(self.keys) == self.without_configuration(self.buckets), "the source differs"
        # Only a scan is sure to find a value that the target has just lost.
        if self.mirror and not any(it.is_lost for *_, it in versions_of(self.copies)) and self.dice.random() < 0.7:
            self.mirror.terminate()
            exit_code, self.mirror = self.mirror.wait(), None
        else:
            self.kill("mirror")
            self.read_copies()
            exit_code = self.source.run(KV, "mirror", *self.to, "--once", exits=None).returncode
        self.check_target(exit_code)
        self.start_tools()
        expected = {key: [it.size for it in versions] for key, versions in self.buckets[SIBLINGS].keys.items()}
        equal_soon(self.watched, expected, "the watch has not reported the current values")

    def read_copies(self):
        """Learns how far a killed mirror has come."""
        for name, found in self.target.read_buckets(self.keys).items():
            if name in self.copies:
                self.copies[name].keys = found.keys
        self.are_copies_current = True

    def without_configuration(self, buckets):
        return {name: Bucket(it.versioning, keys=it.keys) for name, it in buckets.items()}

    def check_target(self, exit_code):
        found, is_complete = self.target.read_buckets(self.keys), True
        self.note(exit_code)
        for name, bucket in self.buckets.items():
            before = self.copies.get(name)
            before = before if before and before.generation == bucket.generation else Bucket()
            assert found[name].versioning == bucket.versioning
            for key in {*bucket.keys, *found[name].keys}:
                source, copied = bucket.keys.get(key, []), found[name].keys.get(key, [])
                model.check_mirrored(source, before.keys.get(key, []), copied, self.are_copies_current)
                is_complete &= {it.size for it in source} <= {it.size for it in copied if not it.is_lost}
            if name != SIBLINGS:
                equal_soon(
                    lambda name=name: self.target.read_configuration(name), bucket.configuration, "it is not mirrored"
                )
            found[name].generation = bucket.generation
        assert set(self.copies) <= set(found), "the mirror has deleted a bucket"
        assert exit_code == (0 if is_complete else 7)
        self.copies = found

    def watched(self):
        """The sizes of each key's values, by the watch's last event. A killed watch may have left a part of a line."""
        latest = {}
        for line in (self.source.dir / "events").read_bytes().split(b"\n")[:-1]:
            event = json.loads(line[line.rindex(b'{"context"') :])
            latest[event["key"]] = sorted(it["bytes"] for it in event["values"])
        return {key: sizes for key, sizes in latest.items() if sizes}

    # Faults

    def stop_or_start_node(self):
        if self.source.down:
            self.source.heal()
        else:
            self.source.settle()
            how = self.dice.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP])
            self.source.stop_node(self.dice.choice(sorted(self.source.nodes)), how)
            self.note(*self.source.down)

    def cut_target(self):
        if not self.target.down:
            self.target.stop_node("n1", self.dice.choice([signal.SIGKILL, signal.SIGSTOP]))

    def replace_disk(self):
        name = self.dice.choice(sorted(self.source.nodes))
        self.note(name)
        self.source.settle()
        self.source.replace_disks([name])
        self.replaced_disks.add(name)
        self.catch_up()

    def draw_large(self, buckets):
        sizes = sorted({it.size for *_, it in versions_of(buckets) if it.is_large and not it.is_lost})
        return self.dice.choice(sizes) if sizes else None

    def lose_value(self):
        if size := self.draw_large(self.buckets):
            self.note(size)
            self.source.settle()
            # A value that is being copied meanwhile may or may not arrive.
            self.kill("mirror")
            self.source.lose(size)
            model.lose(self.buckets, size)

    def lose_copy(self):
        self.catch_up()
        if size := self.draw_large({name: it for name, it in self.copies.items() if name in self.buckets}):
            self.note(size)
            self.kill("mirror")
            self.target.lose(size)
            model.lose(self.copies, size)
            # This stands for the nodes' background check, which would take minutes to get there.
            for name, key, version in versions_of(self.copies):
                if version.size == size:
                    self.target.kv("repair", "key", key, "-b", name, exits=7)

    def lose_cluster(self):
        """Replaces all disks of the source, tries a backup and the mirror, and recovers from the last backup."""
        self.back_up()
        self.catch_up()
        self.kill("mirror")
        self.kill("watch")
        backup, copies = self.repository.backups[-1], copy.deepcopy(self.copies)
        self.source.replace_disks(sorted(self.source.nodes))
        self.source.settle()
        self.replaced_disks |= set(self.source.nodes)
        for bucket in self.buckets.values():
            bucket.keys, bucket.configuration = {}, {}
        # An application writes before anybody notices, so the cluster is not empty.
        self.put_anchor()
        self.try_backup(is_full=False, reuses=True)

        lost = {(name, key) for name, key, _ in versions_of(copies) if name in self.buckets and key != ANCHOR}
        self.source.kv("mirror", *self.to, "--once", exits=7 if lost else 0)
        found = self.target.read_buckets(self.keys)
        assert all(found[name].keys.get(key) == copies[name].keys[key] for name, key in lost), "the loss was mirrored"

        self.restore(backup)
        self.source.kv("mirror", *self.to, "--once", "--overwrite")
        self.copies = {}
        self.check_target(0)
