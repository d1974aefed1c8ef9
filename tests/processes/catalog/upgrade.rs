//! `kv cluster upgrade finish`, on the buckets and tokens that a release without the catalog has saved.
//!
//! `facts-0.3.0.hex` is the file `facts` of such a node. It has the buckets `orders` (`-w 1 --ttl 3650d`) and `visits` (`--rule counter`),
//! the deleted bucket `dropped`, and the two tokens below.

use std::fs;

use kvorum_gossip::facts::{decode_file, encode_file};
use kvorum_gossip::{Fact, FactKey, FactKind, FactSet};

use crate::catalog::{CONFLICT, NOT_FOUND, REFUSED, UNAVAILABLE, run, run_with, settings};
use crate::site::{NODES, Site};

/// May read and write `eu/` in `orders`.
const SHOP: &str =
    "kvorum_1fb660c8facbc087_002fe358cdc9896d8ea66c8d3e609dabb74e559cc32243e5a8012713dc1d3fae";
/// Revoked.
const LEAKED: &str =
    "kvorum_a1cc899a7dd53858_c9b6ac91e2ab33e33333d1953aea67d9254ed70316a34caa34b49530158eb937";

/// The most tokens that gossip holds, including revoked ones.
const GOSSIPED_TOKENS: u64 = 2_048;

/// The saved buckets and tokens, filled up with revoked tokens to the limit.
fn released_facts() -> FactSet {
    let digits = include_str!("facts-0.3.0.hex").replace('\n', "");
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex digits");
    let saved = decode_file(&Vec::from_iter((0..digits.len()).step_by(2).map(byte)));
    let saved = saved.expect("an intact file");
    let mut facts = FactSet::default();
    for kind in [FactKind::BUCKET, FactKind::TOKEN, FactKind::TOKEN_SCOPE, FactKind::REVOCATION] {
        for fact in saved.of_kind(kind) {
            facts.merge(fact.clone());
        }
    }
    let revocation = saved.of_kind(FactKind::REVOCATION).next().expect("a revocation");
    let is_revoked = |token: &&Fact| token.key.name == revocation.key.name;
    let token = saved.of_kind(FactKind::TOKEN).find(is_revoked).expect("its token");
    for id in 2..GOSSIPED_TOKENS {
        facts.merge(Fact::new(FactKey::token(id), token.version, token.body.clone()));
        facts.merge(Fact::new(FactKey::revocation(id), token.version, revocation.body.clone()));
    }
    facts
}

#[track_caller]
fn has_everything(site: &Site) {
    let orders = settings(site, "orders");
    assert!(orders["w"] == 1 && orders["ttl_ms"] == 3_650 * 86_400_000_u64, "{orders}");
    assert_eq!(settings(site, "notes")["versioning"], "enabled");
    run(site, "bucket show dropped").expect(NOT_FOUND);
    let read = run_with(site, SHOP, "get eu/1 --bucket orders -r 3 --timeout 60s");
    assert_eq!(read.expect(0).text(), "paid");
    run_with(site, SHOP, "get us/1 --bucket orders").expect(REFUSED);
    assert!(
        run_with(site, LEAKED, "ls --bucket orders").expect(REFUSED).stderr.contains("revoked")
    );
    assert_eq!(run(site, "counter get home --bucket visits").expect(0).text(), "5");
    assert_eq!(run(site, "get todo --bucket notes").expect(0).text(), "milk");
}

#[test]
fn finishing_an_upgrade_keeps_buckets_and_tokens_and_frees_deleted_names_and_revoked_tokens() {
    let mut site = Site::make(3);
    let facts = encode_file(&released_facts());
    for name in NODES {
        fs::write(site.directory(name).join("facts"), &facts).expect("written");
        site.start_node(name);
    }
    let state = |site: &Site| site.patiently(&["status", "--json"]).json()["catalog"].clone();
    assert_eq!(state(&site), "upgrade_unfinished");
    assert!(!site.directory("n1").join("epoch").exists(), "the earlier release could still start");
    run(&site, "put eu/1 paid --bucket orders").expect(0);
    run(&site, "counter add home 5 --bucket visits").expect(0);
    run(&site, "bucket create notes --rule consensus --versioning enabled").expect(0);
    run(&site, "put todo milk --bucket notes").expect(0);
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
    site.start_node("n3");
    site.is_healthy();
    assert_eq!(run(&site, "cluster upgrade finish --json").expect(0).json()["changed"], true);
    assert_eq!(run(&site, "cluster upgrade finish --json").expect(0).json()["changed"], false);
    has_everything(&site);

    NODES.iter().for_each(|name| site.kill(name));
    NODES.iter().for_each(|name| site.start_node(name));
    assert_eq!(state(&site), "active");
    has_everything(&site);
    run(&site, "bucket create dropped --rule set").expect(0);
    run(&site, "auth create new --bucket orders:read").expect(0);
    run(&site, "bucket create locks --rule consensus").expect(0);
    assert!(revision(&site) > Some(earlier_revision));
}
