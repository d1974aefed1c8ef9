//! `consensus` buckets through `kv` and the Rust client.

use std::fs;
use std::time::{Duration, Instant};

use kvorum_client::{Client, Config, Identity};
use kvorum_protocol::Key;

use crate::kv::{self, Run};
use crate::site::{NODES, Site};
use crate::until::until;

/// A cluster with the `consensus` bucket `locks`.
pub(crate) fn site(nodes: usize) -> Site {
    let site = Site::start(nodes);
    site.patiently(&["bucket", "create", "locks", "--rule", "consensus"]);
    site.has_one_epoch();
    site
}

/// Runs `kv` on that bucket.
pub(crate) fn on(site: &Site, words: &str) -> Run {
    site.kv(&Vec::from_iter(words.split(' ').chain(["--bucket", "locks", "--timeout", "60s"])))
}

fn revision(run: Run) -> u64 {
    run.expect(0).text().parse().expect("a revision")
}

#[test]
fn conditions_hold_for_small_and_large_values_across_a_lost_directory_and_an_export() {
    let mut site = site(3);
    let first = revision(on(&site, "put name ann --if-absent"));
    let refused = on(&site, "put name bob --if-absent --json").expect(4).stderr;
    assert!(refused.contains(&format!("\"revision\":{first}")), "{refused}");
    on(&site, &format!("delete name --if-revision {}", first + 1)).expect(4);
    on(&site, &format!("delete name --if-revision {first}")).expect(0);
    let done = on(&site, "put name bob --if-absent --json").expect(0).json();
    assert!(done["revision"].as_u64() > Some(first));
    let retry = format!(
        "put name bob --if-absent --retry --operation {}",
        done["operation"].as_str().expect("an id")
    );
    assert_eq!(revision(on(&site, &retry)), done["revision"]);
    let future = format!("put name eve --retry --operation {}", "f".repeat(32));
    let refused = on(&site, &future).expect(6).stderr;
    assert!(refused.contains("Read the key") && !refused.contains("--retry"), "{refused}");
    assert!(
        site.kv(&["put", "k", "v", "--if-absent"]).expect(2).stderr.contains("--rule consensus")
    );
    site.kv(&["bucket", "set", "locks", "-w", "3"]).expect(2);

    let large = Vec::from_iter((0..1_500_000).map(|it| (it % 251) as u8));
    fs::write(site.home().join("large"), &large).expect("written");
    revision(on(&site, "put film --file large --if-absent"));
    on(&site, "put name --file large --if-absent").expect(4);
    revision(on(&site, "put lease me --ttl 1s"));
    until("the lease expires", || (on(&site, "get lease").code == Some(1)).then_some(()));

    site.stop("n1");
    revision(on(&site, "put late x"));
    site.stop("n2");
    assert_ne!(site.kv(&["get", "name", "--bucket", "locks", "-r", "1"]).code, Some(0));
    for part in ["log", "index"] {
        fs::remove_dir_all(site.directory("n2").join(part)).expect("removed");
    }
    site.stop("n3");
    site.start_node("n1");
    site.start_node("n2");
    site.is_logged("n2", "rebuild");
    // Neither of them has the key, but only n1 knows that it never had it.
    site.kv(&["get", "late", "--bucket", "locks"]).expect(3);
    site.kv(&["status"]).expect(11);
    site.start_node("n3");
    site.is_healthy();
    assert_eq!(on(&site, "ls").expect(0).text(), "film\nlate\nname");
    on(&site, "repair key late").expect(0);
    on(&site, "key why late").expect(0);

    let export = site.kv(&["export", "--timeout", "60s"]).expect(0).stdout;
    on(&site, "delete film late").expect(0);
    revision(on(&site, "put name eve"));
    for (existing, name) in [("beside", "eve"), ("replace", "bob")] {
        kv::run(
            site.command(&["import", "-", "--existing", existing, "--timeout", "60s"]),
            &export,
        )
        .expect(0);
        assert_eq!(on(&site, "get name").expect(0).text(), name);
    }
    assert!(on(&site, "get film").expect(0).stdout == large);
}

fn number(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().expect("eight bytes")))
}

/// Increments the key until `end`, and at least once. Returns the times of the acknowledged increments, and the number of unknown ones.
async fn increment(config: Config, end: Instant) -> (Vec<Instant>, u64) {
    let bucket =
        Client::connect(config).await.expect("a node answers").bucket("locks").expect("a name");
    let (mut acknowledged, mut unknown) = (Vec::new(), 0);
    while acknowledged.last().is_none_or(|last| *last < end) {
        match bucket.update_with("count", |old| (number(old) + 1).to_be_bytes().to_vec()).await {
            Ok(_) => acknowledged.push(Instant::now()),
            Err(error) => unknown += u64::from(!error.is_not_applied()),
        }
    }
    (acknowledged, unknown)
}

/// Runs for three seconds, or for `KVORUM_CHAOS_SECONDS`. The pauses that it prints mean something only in a release build.
#[tokio::test]
async fn concurrent_increments_count_once_while_the_first_owner_is_killed() {
    let time = std::env::var("KVORUM_CHAOS_SECONDS").map_or(3, |it| it.parse().expect("a number"));
    let (mut site, time) = (site(3), Duration::from_secs(time));
    let file = |name| fs::read(site.directory("client").join(name)).expect("it exists");
    let identity =
        Identity::from_pem(&file("authority.pem"), &file("client.pem"), &file("client.key"));
    let endpoints = NODES.map(|name| site.endpoint(name).parse().expect("an endpoint"));
    let config = Config::new(endpoints).identity(identity.expect("it is valid"));
    let client = Client::connect(config.clone().deadline(Duration::from_secs(60)))
        .await
        .expect("a node answers");
    let bucket = client.bucket("locks").expect("a name");
    bucket.put("count", vec![0; 8]).send().await.expect("stored");
    let place = client.topology().place_of(bucket.name(), &Key::new("count").expect("a key"));
    let (owners, end) = (place.expect("a known bucket").owners, Instant::now() + time);

    let clients = (0..32).map(|it| increment(config.clone().prefer(owners[it % 3]), end));
    let mut clients = std::pin::pin!(tokio::task::JoinSet::from_iter(clients).join_all());
    assert!(tokio::time::timeout(time / 2, &mut clients).await.is_err());
    site.kill(&client.topology().name_of(owners[0]));
    let (each, unknown): (Vec<Vec<Instant>>, Vec<u64>) = clients.await.into_iter().unzip();

    let (mut all, unknown) = (each.concat(), unknown.iter().sum::<u64>());
    all.sort();
    let longest =
        |times: &Vec<Instant>| times.windows(2).map(|it| it[1] - it[0]).max().unwrap_or_default();
    let value = number(Some(&bucket.get("count").send().await.expect("read").values[0].value));
    let (fewest, wait) = (each.iter().map(Vec::len).min(), each.iter().map(longest).max());
    let (count, pause, fewest, wait) =
        (all.len() as u64, longest(&all), fewest.unwrap_or(0), wait.unwrap_or_default());
    println!(
        "value {value}, acknowledged {count}, unknown {unknown}, longest pause {pause:.2?}; per client: fewest {fewest}, longest wait {wait:.2?}"
    );
    assert!((count..=count + unknown).contains(&value));
}
