//! A `consensus` bucket on three nodes with mutual TLS, under the same load generator as etcd.

use std::process::Command;
use std::{fs, io};

use kvorum_client::{Bucket, Client, Config, Endpoint, Identity};
use kvorum_protocol::{BucketSettings, MergeRule};

use crate::Row;
use crate::load::{self, Connection};
use crate::processes::{Processes, eventually};

const KV: &str = env!("CARGO_BIN_EXE_kv");

pub(crate) async fn measure(
    works: &[&'static str],
    in_flight: u32,
    seconds: u64,
) -> io::Result<Vec<Row>> {
    let mut nodes = Processes::new()?;
    // Below the ephemeral ports. Each node takes three.
    let (home, base) =
        (nodes.place("kvorum")?.join("cluster"), rand::random_range(10_000..30_000_u16));
    let places = (0..3).map(|node| format!("--node=n{node}=127.0.0.1:{}", base + 3 * node));
    let init =
        Command::new(KV).args(["cluster", "init", "--out"]).arg(&home).args(places).output()?;
    if !init.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&init.stderr)));
    }
    for node in 0..3 {
        nodes.start(KV, &["node".into(), "start".into(), format!("{}/n{node}", home.display())])?;
    }
    let file = |name| fs::read(home.join("client").join(name));
    let identity =
        Identity::from_pem(&file("authority.pem")?, &file("client.pem")?, &file("client.key")?);
    let first = kvorum_node::config::Config::load(&home.join("n0")).map_err(io::Error::other)?;
    let config = Config::new([Endpoint::of_node(first.node.id, ([127, 0, 0, 1], base + 1).into())]);
    let config = config.identity(identity.map_err(io::Error::other)?);
    let bucket = eventually("the bucket cannot be created", async || {
        let client = Client::connect(config.clone()).await.map_err(io::Error::other)?;
        let bucket = client.bucket("bench").map_err(io::Error::other)?;
        let settings = BucketSettings { rule: MergeRule::Consensus, ..BucketSettings::default() };
        client.create_bucket(bucket.name().clone(), settings).await.map_err(io::Error::other)?;
        Ok(bucket)
    });
    load::measure("kvorum CAS", works, vec![bucket.await?; in_flight as usize], seconds, &nodes)
        .await
}

impl Connection for Bucket {
    async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        Bucket::put(self, key.to_owned(), value.to_vec())
            .send()
            .await
            .map(drop)
            .map_err(io::Error::other)
    }

    async fn swap(&mut self, key: &str, revision: u64, value: &[u8]) -> io::Result<u64> {
        let put = Bucket::put(self, key.to_owned(), value.to_vec()).if_revision(revision);
        Ok(put.send().await.map_err(io::Error::other)?.revision())
    }

    async fn get(&mut self, key: &str, bytes: usize) -> io::Result<()> {
        match &Bucket::get(self, key.to_owned()).send().await.map_err(io::Error::other)?.values[..]
        {
            [found] if found.value.len() == bytes => Ok(()),
            _ => Err(io::Error::other("Kvorum has no value for a key that was written")),
        }
    }
}
