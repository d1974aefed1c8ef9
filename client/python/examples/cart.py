"""A shopping cart that merges concurrent changes. Usage: cart.py HOST:PORT."""

import json
import sys
import uuid

import kvorum

KEY = b"cart/ada"


class Cart:
    """An observed-remove set: each addition has a unique id, and a removal records the ids it saw."""

    def __init__(self) -> None:
        self.added: dict[str, str] = {}
        self.removed: set[str] = set()

    def add(self, item: str) -> None:
        self.added[uuid.uuid4().hex] = item

    def remove(self, item: str) -> None:
        self.removed |= {entry for entry, name in self.added.items() if name == item}

    def items(self) -> list[str]:
        return sorted({name for entry, name in self.added.items() if entry not in self.removed})


def load(bucket: kvorum.Bucket) -> tuple[Cart, bytes]:
    """Reads all siblings and merges them. Returns the cart and the context of the read."""
    read = bucket.get(KEY)
    cart = Cart()
    for value in read.values:
        sibling = json.loads(value)
        cart.added.update(sibling["added"])
        cart.removed.update(sibling["removed"])
    return cart, read.context


def save(bucket: kvorum.Bucket, cart: Cart, context: bytes) -> None:
    """Replaces the siblings that were read with this context, and no others."""
    value = json.dumps({"added": cart.added, "removed": sorted(cart.removed)})
    bucket.put(KEY, value.encode(), context=context)


with kvorum.connect(sys.argv[1]) as client:
    bucket = client.bucket("default")

    cart, context = load(bucket)
    cart.add("bread")
    cart.add("milk")
    save(bucket, cart, context)
    print("cart:", ", ".join(cart.items()))

    # Two devices read the same cart. Neither sees the other's change.
    phone, phone_context = load(bucket)
    laptop, laptop_context = load(bucket)
    phone.remove("milk")
    laptop.add("eggs")
    save(bucket, phone, phone_context)
    save(bucket, laptop, laptop_context)
    print("versions after concurrent writes:", len(bucket.get(KEY).values))

    cart, context = load(bucket)
    save(bucket, cart, context)
    print("merged cart:", ", ".join(cart.items()))

    read = bucket.get(KEY)
    print("versions after the merge:", len(read.values))
    bucket.delete(KEY, context=read.context)
