// A shopping cart that merges concurrent changes. Usage: node cart.ts HOST:PORT

import { randomUUID } from "node:crypto";
import { type Bucket, connect } from "kvorum";

const KEY = "cart/ada";

/** An observed-remove set: each addition has a unique id, and a removal records the ids it saw. */
class Cart {
  added = new Map<string, string>();
  removed = new Set<string>();

  add(item: string): void {
    this.added.set(randomUUID(), item);
  }

  remove(item: string): void {
    for (const [id, name] of this.added) {
      if (name === item) this.removed.add(id);
    }
  }

  items(): string[] {
    const names = [...this.added].filter(([id]) => !this.removed.has(id)).map(([, name]) => name);
    return [...new Set(names)].sort();
  }
}

/** Reads all siblings and merges them. Returns the cart and the context of the read. */
async function load(bucket: Bucket): Promise<[Cart, Buffer]> {
  const { values, context } = await bucket.get(KEY);
  const cart = new Cart();
  for (const value of values) {
    const sibling = JSON.parse(value.toString()) as { added: Record<string, string>; removed: string[] };
    for (const [id, name] of Object.entries(sibling.added)) cart.added.set(id, name);
    for (const id of sibling.removed) cart.removed.add(id);
  }
  return [cart, context];
}

/** Replaces the siblings that were read with this context, and no others. */
async function save(bucket: Bucket, cart: Cart, context: Buffer): Promise<void> {
  const value = JSON.stringify({ added: Object.fromEntries(cart.added), removed: [...cart.removed] });
  await bucket.put(KEY, value, { context });
}

await using client = await connect({ endpoints: process.argv[2] });
const bucket = client.bucket("default");

const [cart, context] = await load(bucket);
cart.add("bread");
cart.add("milk");
await save(bucket, cart, context);
console.log(`cart: ${cart.items().join(", ")}`);

// Two devices read the same cart. Neither sees the other's change.
const [phone, phoneContext] = await load(bucket);
const [laptop, laptopContext] = await load(bucket);
phone.remove("milk");
laptop.add("eggs");
await save(bucket, phone, phoneContext);
await save(bucket, laptop, laptopContext);
console.log(`versions after concurrent writes: ${(await bucket.get(KEY)).values.length}`);

const [merged, mergedContext] = await load(bucket);
await save(bucket, merged, mergedContext);
console.log(`merged cart: ${merged.items().join(", ")}`);

const read = await bucket.get(KEY);
console.log(`versions after the merge: ${read.values.length}`);
await bucket.delete(KEY, { context: read.context });
