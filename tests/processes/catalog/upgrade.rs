//! `kv cluster upgrade finish`, on the buckets and tokens that a release without the catalog has saved.
//!
//! `tests/record-release` has made the files in `releases`. Each has a node's file `facts`, the release's own lists of the buckets and
//! tokens in it, and the tokens' secrets.

use std::collections::BTreeMap;
use std::fs;

use kvorum_client::Client;
use kvorum_gossip::facts::{decode_file, encode_file};
use kvorum_gossip::{Fact, FactKey, FactKind, FactSet};
use kvorum_protocol::access::S3Role;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::catalog::disks::reports;
use crate::catalog::{
    CONFLICT, NOT_FOUND, REFUSED, UNAVAILABLE, copy, is_unavailable, run, run_with,
};
use crate::site::{NODES, Site};
use crate::until::until;

/// The most tokens that gossip holds, including revoked ones.
const GOSSIPED_TOKENS: u64 = 2_048;

/// What a release has stored.
#[derive(Deserialize)]
struct Release {
    buckets: Vec<Map<String, Value>>,
    tokens: Vec<Map<String, Value>>,
    /// By the token's name.
    secrets: BTreeMap<String, String>,
    /// Lines of hex digits.
    facts: Vec<String>,
}

impl Release {
    fn of(json: &str) -> Release {
        serde_json::from_str(json).expect("a recorded release")
    }

    /// The saved buckets and tokens. The other entries describe the cluster in which they were recorded.
    fn facts(&self) -> FactSet {
        let digits = self.facts.concat();
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex digits");
        let saved = decode_file(&Vec::from_iter((0..digits.len()).step_by(2).map(byte)));
        let saved = saved.expect("an intact file");
        let mut facts = FactSet::default();
        for kind in [FactKind::BUCKET, FactKind::TOKEN, FactKind::TOKEN_SCOPE, FactKind::REVOCATION]
        {
            for fact in saved.of_kind(kind) {
                facts.merge(fact.clone());
            }
        }
        facts
    }

    fn has_bucket(&self, name: &str) -> bool {
        self.buckets.iter().any(|bucket| bucket["name"] == name)
    }

    /// Checks that `kv` lists exactly what the release has listed, in every field that the release had.
    #[track_caller]
    fn is_listed(&self, site: &Site) {
        for (words, field, recorded) in [
            ("bucket ls --json", "buckets", &self.buckets),
            ("auth ls --json", "tokens", &self.tokens),
        ] {
            let run = run(site, words).expect(0);
            assert!(!run.stderr.contains("stale"), "{run:?}");
            let mut listed = run.json()[field].as_array().expect("a list").clone();
            listed.retain(|entry| !entry["name"].as_str().expect("a name").starts_with("new-"));
            assert_eq!(listed.len(), recorded.len(), "{listed:?}");
            for (listed, recorded) in listed.iter().zip(recorded) {
                // The state of a token depends on today's date.
                for (field, value) in recorded.iter().filter(|(field, _)| *field != "state") {
                    assert_eq!(&listed[field], value, "{field} of {listed}");
                }
            }
        }
    }

    /// Checks that the keys of `write_keys` are found, and that the tokens have their rights and secrets.
    #[track_caller]
    fn is_served(&self, site: &Site) {
        let with = |token: &str, words: &str| {
            run_with(site, &self.secrets[token], &format!("{words} --timeout 60s"))
        };
        assert_eq!(with("shop", "get eu/1 --bucket orders -r 3").expect(0).text(), "paid");
        assert_eq!(with("shop", "counter get home --bucket counter").expect(0).text(), "5");
        with("shop", "counter add home 1 --bucket counter").expect(REFUSED);
        assert!(with("leaked", "ls --bucket orders").expect(REFUSED).stderr.contains("revoked"));
        with("operator", "bucket show dropped").expect(NOT_FOUND);
        if self.has_bucket("pairs") {
            assert_eq!(with("operator", "get left --bucket pairs").expect(0).text(), "right");
        }
        if self.has_bucket("notes") {
            assert_eq!(
                with("operator", "get todo --bucket notes --revision 1").expect(0).text(),
                "milk"
            );
            with("europe", "get eu/1 --bucket orders").expect(0);
            with("europe", "get us/1 --bucket orders").expect(REFUSED);
            assert_eq!(s3_secret(site, "backup"), self.secrets["backup"]);
        }
    }

    /// Writes a key in each kind of bucket.
    fn write_keys(&self, site: &Site) {
        run(site, "put eu/1 paid --bucket orders").expect(0);
        run(site, "counter add home 5 --bucket counter").expect(0);
        // The recorded cluster had taken an epoch for each of these kinds. A new bucket makes this one do the same.
        if self.has_bucket("pairs") {
            run(site, "bucket create new-pairs --n 2").expect(0);
            site.patiently(&["put", "left", "right", "--bucket", "pairs"]);
        }
        if self.has_bucket("notes") {
            run(site, "bucket create new-locks --rule consensus").expect(0);
            run(site, "put todo milk --bucket notes").expect(0);
            run(site, "put todo bread --bucket notes").expect(0);
        }
    }
}

/// The secret of an S3 key, as a gateway gets it.
fn s3_secret(site: &Site, name: &str) -> String {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let listed = runtime.expect("a runtime").block_on(async {
        let client = Client::connect(site.client_config()).await.expect("n1 answers");
        client.gateway_tokens().await.expect("the S3 keys").answer.tokens
    });
    let key = listed.into_iter().find(|token| token.name.as_str() == name).expect("the key");
    let Some(S3Role::Key { secret: Some(secret) }) = key.scope.s3 else { panic!("no secret") };
    secret.reveal().to_owned()
}

fn catalog_state(site: &Site) -> Value {
    site.patiently(&["status", "--json"]).json()["catalog"].clone()
}

/// Starts three nodes that have these entries.
fn upgraded(facts: &FactSet) -> Site {
    let mut site = Site::make(3);
    for name in NODES {
        fs::write(site.directory(name).join("facts"), encode_file(facts)).expect("written");
        site.start_node(name);
    }
    assert_eq!(catalog_state(&site), "upgrade_unfinished");
    assert!(!site.directory("n1").join("epoch").exists(), "the earlier release could still start");
    site
}

/// Finishes the upgrade, and then kills and restarts all nodes.
fn finish_and_restart(site: &mut Site, mut check: impl FnMut(&Site)) {
    assert_eq!(run(site, "cluster upgrade finish --json").expect(0).json()["changed"], true);
    assert_eq!(run(site, "cluster upgrade finish --json").expect(0).json()["changed"], false);
    check(site);
    NODES.iter().for_each(|name| site.kill(name));
    NODES.iter().for_each(|name| site.start_node(name));
    assert_eq!(catalog_state(site), "active");
    check(site);
}

fn is_migrated(json: &str) {
    let release = Release::of(json);
    let mut site = upgraded(&release.facts());
    release.write_keys(&site);
    release.is_listed(&site);
    finish_and_restart(&mut site, |site| {
        release.is_listed(site);
        release.is_served(site);
    });
}

#[test]
fn the_buckets_and_tokens_of_a201577_are_migrated() {
    is_migrated(include_str!("releases/a201577.json"));
}

#[test]
fn the_buckets_and_tokens_of_21aa19d_are_migrated() {
    is_migrated(include_str!("releases/21aa19d.json"));
}

#[test]
fn the_buckets_and_tokens_of_2c35ca4_are_migrated() {
    is_migrated(include_str!("releases/2c35ca4.json"));
}

#[test]
fn the_buckets_of_an_unfinished_upgrade_return_by_gossip_or_are_reported_as_lost() {
    let release = Release::of(include_str!("releases/2c35ca4.json"));
    let mut site = upgraded(&release.facts());
    run(&site, "put eu/1 paid --bucket orders -w 3").expect(0);
    let lose_metadata = |site: &mut Site, names: &[&str]| {
        names.iter().for_each(|name| site.stop(name));
        for name in names {
            fs::remove_file(site.directory(name).join("facts")).expect("removed");
            site.start_node(name);
        }
    };
    lose_metadata(&mut site, &["n1"]);
    site.is_healthy();
    assert_eq!(run(&site, "get eu/1 --bucket orders -r 3").expect(0).text(), "paid");

    lose_metadata(&mut site, &NODES);
    reports(&site, "catalog_lost");
    is_unavailable(&site, "get eu/1 --bucket orders");
    is_unavailable(&site, "bucket create orders");
}

#[test]
fn a_node_with_gossiped_buckets_denies_nothing_in_a_cluster_that_began_with_a_catalog() {
    let mut site = Site::make(3);
    copy(&site, "n3", "n3.new");
    NODES.iter().for_each(|name| site.start_node(name));
    site.is_healthy();
    run(&site, "bucket create flags").expect(0);
    let reader = run(&site, "auth create reader --bucket flags:read").expect(0).text();

    // The directory is set up again, and an earlier release creates buckets in it.
    site.stop("n3");
    fs::remove_dir_all(site.directory("n3")).expect("removed");
    copy(&site, "n3.new", "n3");
    let facts = Release::of(include_str!("releases/2c35ca4.json")).facts();
    fs::write(site.directory("n3").join("facts"), encode_file(&facts)).expect("written");
    site.start_node("n3");

    let on_n3 = |words: &str| format!("{words} --endpoint {} --timeout 1s", site.endpoint("n3"));
    let code = |words: &str| site.kv(&Vec::from_iter(on_n3(words).split(' '))).code;
    until("n3 no longer shows its own buckets", || {
        let status = site.kv(&["status", "--json"]).json();
        let is_reported = status["nodes"][2].to_string().contains("other_catalog");
        (is_reported && code("bucket show orders") != Some(0)).then_some(())
    });
    // A client retries on the other nodes, unless it runs out of time.
    assert!(matches!(code("bucket show flags"), Some(0 | UNAVAILABLE)));
    let read = run_with(&site, &reader, &on_n3("ls --bucket flags"));
    assert!(matches!(read.code, Some(0 | UNAVAILABLE)), "{read:?}");
    if code("bucket create carts") == Some(0) {
        run(&site, &format!("bucket show carts --endpoint {}", site.endpoint("n1"))).expect(0);
    }
}

/// Adds revoked tokens up to the limit.
fn fill_with_revoked_tokens(facts: &mut FactSet) {
    let revocation = facts.of_kind(FactKind::REVOCATION).next().expect("a revocation").clone();
    let is_revoked = |token: &&Fact| token.key.name == revocation.key.name;
    let token = facts.of_kind(FactKind::TOKEN).find(is_revoked).expect("its token").clone();
    for id in facts.of_kind(FactKind::TOKEN).count() as u64..GOSSIPED_TOKENS {
        facts.merge(Fact::new(FactKey::token(id), token.version, token.body.clone()));
        facts.merge(Fact::new(FactKey::revocation(id), token.version, revocation.body.clone()));
    }
}

#[test]
fn finishing_an_upgrade_needs_every_member_and_frees_deleted_names_and_revoked_tokens() {
    let release = Release::of(include_str!("releases/2c35ca4.json"));
    let mut facts = release.facts();
    fill_with_revoked_tokens(&mut facts);
    let mut site = upgraded(&facts);
    release.write_keys(&site);
    run(&site, "bucket create locks --rule consensus").expect(0);
    let revision =
        |site: &Site| run(site, "put job mine --bucket locks").expect(0).text().parse::<u64>().ok();
    let earlier_revision = revision(&site).expect("a revision");
    run(&site, "delete job --bucket locks").expect(0);
    run(&site, "bucket delete locks").expect(0);
    run(&site, "bucket create dropped --rule set").expect(CONFLICT);
    let refused = run(&site, "auth create new --bucket orders:read").expect(2);
    assert!(refused.stderr.contains("access tokens"), "{refused:?}");

    site.stop("n3");
    site.kv(&["cluster", "upgrade", "finish", "--timeout", "1s"]).expect(UNAVAILABLE);
    site.stop("n2");
    until("n1 alone changes no bucket", || {
        let create = site.kv(&["bucket", "create", "orders", "--timeout", "1s"]);
        (create.code == Some(UNAVAILABLE)).then_some(())
    });
    site.start_node("n2");
    site.start_node("n3");
    site.is_healthy();
    finish_and_restart(&mut site, |site| release.is_served(site));
    run(&site, "bucket create dropped --rule set").expect(0);
    run(&site, "auth create new --bucket orders:read").expect(0);
    run(&site, "bucket create locks --rule consensus").expect(0);
    assert!(revision(&site) > Some(earlier_revision));
}
