//! A shopping cart that merges concurrent changes. Usage: `cart HOST:PORT`.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_client::{Bucket, Client, Config, Endpoint};
use kvorum_protocol::Context;
use serde::{Deserialize, Serialize};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const KEY: &str = "cart/ada";

/// An observed-remove set: each addition has a unique id, and a removal records the ids it saw.
#[derive(Default, Serialize, Deserialize)]
struct Cart {
    added: BTreeMap<String, String>,
    removed: BTreeSet<String>,
}

impl Cart {
    fn add(&mut self, item: &str) {
        let id = Client::draw_operation().to_string(); // 128 random bits
        self.added.insert(id, item.to_owned());
    }

    fn remove(&mut self, item: &str) {
        let seen = self.added.iter().filter(|(_, name)| *name == item);
        self.removed.extend(seen.map(|(id, _)| id.clone()));
    }

    fn items(&self) -> Vec<&str> {
        let live = self.added.iter().filter(|(id, _)| !self.removed.contains(*id));
        let names: BTreeSet<&str> = live.map(|(_, name)| name.as_str()).collect();
        names.into_iter().collect()
    }
}

/// Reads all siblings and merges them. Returns the cart and the context of the read.
async fn load(bucket: &Bucket) -> Result<(Cart, Context)> {
    let read = bucket.get(KEY).send().await?.answer;
    let mut cart = Cart::default();
    for version in &read.values {
        let sibling: Cart = serde_json::from_slice(&version.value)?;
        cart.added.extend(sibling.added);
        cart.removed.extend(sibling.removed);
    }
    Ok((cart, read.context.unwrap_or(Context::EMPTY)))
}

/// Replaces the siblings that were read with this context, and no others.
async fn save(bucket: &Bucket, cart: &Cart, context: Context) -> Result<()> {
    bucket.put(KEY, serde_json::to_vec(cart)?).context(context).send().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let endpoint: Endpoint = std::env::args().nth(1).ok_or("usage: cart HOST:PORT")?.parse()?;
    let client = Client::connect(Config::new([endpoint])).await?;
    let bucket = client.bucket("default")?;

    let (mut cart, context) = load(&bucket).await?;
    cart.add("bread");
    cart.add("milk");
    save(&bucket, &cart, context).await?;
    println!("cart: {}", cart.items().join(", "));

    // Two devices read the same cart. Neither sees the other's change.
    let (mut phone, phone_context) = load(&bucket).await?;
    let (mut laptop, laptop_context) = load(&bucket).await?;
    phone.remove("milk");
    laptop.add("eggs");
    save(&bucket, &phone, phone_context).await?;
    save(&bucket, &laptop, laptop_context).await?;
    println!("versions after concurrent writes: {}", bucket.get(KEY).send().await?.values.len());

    let (cart, context) = load(&bucket).await?;
    save(&bucket, &cart, context).await?;
    println!("merged cart: {}", cart.items().join(", "));

    let read = bucket.get(KEY).send().await?.answer;
    println!("versions after the merge: {}", read.values.len());
    bucket.delete(KEY).context(read.context.unwrap_or(Context::EMPTY)).send().await?;
    client.close().await;
    Ok(())
}
