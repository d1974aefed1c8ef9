//! The demo's last two stages: kill a node under write load and verify every write, then restart the node and wait for it to catch up.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::Client;
use kvorum_protocol::Key;
use kvorum_ring::NodeId;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::connect::explain;
use crate::lab::demo::client::{Demo, broken};
use crate::lab::local::LocalCluster;
use crate::lab::local::ready::wait_until_ready;
use crate::lab::poll;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Step, units};

/// The total number of writes, across all writers.
const WRITES: u32 = 3_000;

/// The node is killed after this many replies.
const WRITES_BEFORE: u32 = WRITES / 3;

/// Clients that write at the same time.
const WRITERS: u32 = 32;

/// The position of the node to kill.
const VICTIM: usize = 1;

/// The writes made around the crash, with their results.
#[derive(Debug)]
pub(super) struct Crash {
    /// The node that was killed.
    pub(super) victim: usize,
    pub(super) victim_name: String,
    writes: Vec<Write>,
}

#[derive(Debug, Clone)]
struct Write {
    key: Bytes,
    value: Bytes,
    reply: Reply,
    attempts: u32,
}

impl Crash {
    /// Writes from many clients at once and kills a node in the middle.
    pub(super) async fn under_load(demo: &Demo, cluster: &mut LocalCluster) -> Outcome<Crash> {
        let victim_name = cluster.nodes()[VICTIM].name.clone();
        let step = Arc::new(Step::begin(demo.output, "write, kill a node", u64::from(WRITES)));
        let run = Client::draw_operation();
        let next = Arc::new(AtomicU32::new(0));
        let returned = Arc::new(AtomicU32::new(0));
        let enough = Arc::new(Notify::new());
        let mut writers = JoinSet::new();
        for _ in 0..WRITERS {
            let (demo, next, step) = (demo.clone(), Arc::clone(&next), Arc::clone(&step));
            let (returned, enough) = (Arc::clone(&returned), Arc::clone(&enough));
            writers.spawn(async move {
                let mut writes = Vec::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= WRITES {
                        return writes;
                    }
                    writes.push(
                        write(
                            &demo,
                            format!("load/{number:05}"),
                            format!("write {number} of {run}"),
                        )
                        .await,
                    );
                    step.advance(1);
                    if returned.fetch_add(1, Ordering::Relaxed) + 1 == WRITES_BEFORE {
                        enough.notify_one();
                    }
                }
            });
        }
        enough.notified().await;
        cluster.kill(VICTIM).await?;
        let mut writes = Vec::new();
        while let Some(written) = writers.join_next().await {
            let cut_short = |error| Failure::unavailable(format!("a writer task failed: {error}"));
            let written: Vec<Write> = written.map_err(cut_short)?;
            writes.extend(written);
        }
        let result = format!(
            "{} from {WRITERS} clients; {victim_name} was SIGKILLed after {}",
            units::plural(writes.len() as u64, "write"),
            units::count(u64::from(WRITES_BEFORE)),
        );
        // Every writer has ended, so this is the last reference to the step.
        if let Some(step) = Arc::into_inner(step) {
            step.end(&result);
        }
        Ok(Crash { victim: VICTIM, victim_name, writes })
    }

    /// Reads every written key while the node is down, and checks the result against the reply to its write.
    pub(super) async fn account(&mut self, demo: &Demo) -> Outcome<Account> {
        let step = Step::begin(demo.output, "verify every write", self.writes.len() as u64);
        let mut account = Account::default();
        let look = |write: Write| {
            let demo = demo.clone();
            async move { Ok((seen(&demo, &write).await?, write)) }
        };
        let enter = |(seen, write): (Seen, Write)| {
            step.advance(1);
            account.enter(write.reply, seen, write.attempts);
            Ok(())
        };
        each(self.writes.clone(), look, enter).await?;
        if account.accounted() != self.writes.len() as u64 {
            return Err(broken("a write was not verified"));
        }
        if !account.is_kept() {
            let text = serde_json::to_string(&account).unwrap_or_default();
            return Err(broken(format!(
                "the stored data contradicts the replies to the writes: {text}"
            )));
        }
        step.end(&format!(
            "{} acknowledged, every one of them found with {} down",
            units::count(account.acknowledged()),
            self.victim_name,
        ));
        demo.print(&format!(
            "{} reported as not applied (none found), {} uncertain ({} of them found), {} needed a retry",
            units::count(account.not_applied()),
            units::count(account.uncertain()),
            units::count(account.uncertain_found),
            units::count(account.retried),
        ));
        Ok(account)
    }

    /// The keys whose writes were acknowledged, with their values.
    pub(super) fn acknowledged(&self) -> impl Iterator<Item = (Bytes, Bytes)> + '_ {
        let writes = self.writes.iter().filter(|write| write.reply == Reply::Acknowledged);
        writes.map(|write| (write.key.clone(), write.value.clone()))
    }
}

/// Sends one write and classifies its reply.
async fn write(demo: &Demo, key: String, value: String) -> Write {
    let (key, value) = (Bytes::from(key), Bytes::from(value));
    let (reply, attempts) = match demo.bucket.put(key.clone(), value.clone()).send().await {
        Ok(reply) => (Reply::Acknowledged, reply.attempts),
        Err(error) if error.is_not_applied() => (Reply::NotApplied, error.attempts),
        Err(error) => (Reply::Uncertain, error.attempts),
    };
    Write { key, value, reply, attempts }
}

/// Reads a write back. Each key is written once, so it must either have that value or be absent.
async fn seen(demo: &Demo, write: &Write) -> Outcome<Seen> {
    let read = demo.bucket.get(write.key.clone()).send().await;
    let read = read.map_err(|error| {
        explain::operation("account for a write", &error, &demo.client.topology())
    })?;
    Ok(match &read.values[..] {
        [] => Seen::Absent,
        [value] if value.value == write.value => Seen::Same,
        _ => Seen::Other,
    })
}

/// The outcome of a write, as reported to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// Durable on a write quorum.
    Acknowledged,
    /// Not applied anywhere.
    NotApplied,
    /// Applied on fewer nodes than required, or the outcome is unknown.
    Uncertain,
}

/// The result of reading a write back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seen {
    /// Exactly the bytes that were written.
    Same,
    /// Other bytes, or several values.
    Other,
    /// The key was not found.
    Absent,
}

/// Counts the writes by their reply and by the result of reading them back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Account {
    /// The total number of writes.
    pub(crate) writes: u64,
    /// Writes that needed more than one attempt.
    pub(crate) retried: u64,
    pub(crate) acknowledged_found: u64,
    pub(crate) acknowledged_lost: u64,
    /// Reported as not applied, and not found.
    pub(crate) refused_absent: u64,
    /// Reported as not applied, but found.
    pub(crate) refused_found: u64,
    pub(crate) uncertain_found: u64,
    pub(crate) uncertain_absent: u64,
    /// Found with a different value, or with siblings.
    pub(crate) wrong_bytes: u64,
}

impl Account {
    /// Counts one write.
    fn enter(&mut self, reply: Reply, seen: Seen, attempts: u32) {
        self.writes += 1;
        self.retried += u64::from(attempts > 1);
        let column = match (reply, seen) {
            (_, Seen::Other) => &mut self.wrong_bytes,
            (Reply::Acknowledged, Seen::Same) => &mut self.acknowledged_found,
            (Reply::Acknowledged, Seen::Absent) => &mut self.acknowledged_lost,
            (Reply::NotApplied, Seen::Same) => &mut self.refused_found,
            (Reply::NotApplied, Seen::Absent) => &mut self.refused_absent,
            (Reply::Uncertain, Seen::Same) => &mut self.uncertain_found,
            (Reply::Uncertain, Seen::Absent) => &mut self.uncertain_absent,
        };
        *column += 1;
    }

    /// Whether every read was consistent with the reply to its write.
    pub(crate) fn is_kept(&self) -> bool {
        self.acknowledged_lost == 0 && self.refused_found == 0 && self.wrong_bytes == 0
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged_found + self.acknowledged_lost
    }

    pub(crate) fn uncertain(&self) -> u64 {
        self.uncertain_found + self.uncertain_absent
    }

    pub(crate) fn not_applied(&self) -> u64 {
        self.refused_absent + self.refused_found
    }

    /// The sum of all outcome counts. It must equal the number of writes.
    pub(crate) fn accounted(&self) -> u64 {
        self.acknowledged() + self.not_applied() + self.uncertain() + self.wrong_bytes
    }
}

/// How long to wait for the restarted node to answer, and for read repair to finish.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The polling interval.
const INTERVAL: Duration = Duration::from_millis(50);

/// How the restarted node caught up.
#[derive(Debug, Clone, Serialize)]
pub(super) struct RepairReport {
    pub(super) node: String,
    /// How many of the demo's keys the node owns.
    pub(super) owns: u64,
    /// The node's key count right after its restart.
    pub(super) held_at_return: u64,
    /// The node's key count after every key was read once.
    pub(super) held_after_reads: u64,
}

/// Restarts the node, reads every key, and waits until the node holds as many keys as it owns.
pub(super) async fn catch_up(
    demo: &Demo,
    cluster: &mut LocalCluster,
    crash: &Crash,
    files: &[Bytes],
    cart: &'static str,
) -> Outcome<RepairReport> {
    let all: Vec<usize> = (0..cluster.nodes().len()).collect();
    let step = Step::begin(demo.output, "restart the node", 1);
    cluster.start(crash.victim)?;
    wait_until_ready(cluster, &all).await?;
    let refreshed = demo.client.refresh_topology().await;
    refreshed.map_err(|error| Failure::unavailable(error.to_string()))?;
    let node = node_id(demo, &crash.victim_name)?;
    let keys: Vec<Bytes> = crash
        .acknowledged()
        .map(|(key, _)| key)
        .chain(files.to_vec())
        .chain([Bytes::from(cart)])
        .collect();
    let owns = owned(demo, node, &keys);
    let held_at_return = held(demo, node).await?;
    let lacks = owns.saturating_sub(held_at_return);
    step.end(&format!(
        "{} is back and lacks {} of the {} keys it owns",
        crash.victim_name,
        units::count(lacks),
        units::count(owns)
    ));
    read_all(demo, crash, files, cart).await?;
    let step = Step::begin(demo.output, "caught up", 1);
    let held_after_reads = wait_until_held(demo, node, owns).await?;
    step.end(&format!("{} holds all {} keys it owns", crash.victim_name, units::count(owns)));
    Ok(RepairReport { node: crash.victim_name.clone(), owns, held_at_return, held_after_reads })
}

fn node_id(demo: &Demo, name: &str) -> Outcome<NodeId> {
    let topology = demo.client.topology();
    let node = topology.nodes.iter().find(|node| node.name == name);
    node.map(|node| node.id).ok_or_else(|| broken(format!("{name} is not a member any more")))
}

/// How many of these keys the node owns.
fn owned(demo: &Demo, node: NodeId, keys: &[Bytes]) -> u64 {
    let topology = demo.client.topology();
    let owns = |key: &&Bytes| {
        let key = Key::new((*key).clone()).ok();
        let place = key.and_then(|key| topology.place_of(demo.bucket.name(), &key));
        place.is_some_and(|place| place.owners.contains(&node))
    };
    keys.iter().filter(owns).count() as u64
}

/// The node's key count. Retries, because the node has just restarted.
async fn held(demo: &Demo, node: NodeId) -> Outcome<u64> {
    match poll::until(TIMEOUT, INTERVAL, async || demo.client.status_of(node).await).await {
        Ok(status) => Ok(status.node.keys),
        Err(error) => Err(explain::operation("ask the node", &error, &demo.client.topology())),
    }
}

/// Reads every key from all owners, which triggers read repair, and verifies the values again.
async fn read_all(demo: &Demo, crash: &Crash, files: &[Bytes], cart: &'static str) -> Outcome<()> {
    let topology = demo.client.topology();
    let n = topology.layout.classes().next().map_or(1, |class| class.n());
    let load = crash.acknowledged().map(|(key, value)| (key, Some(value)));
    let others = files.iter().cloned().chain([Bytes::from(cart)]).map(|key| (key, None));
    let items: Vec<(Bytes, Option<Bytes>)> = load.chain(others).collect();
    let step = Step::begin(demo.output, "read every key once", items.len() as u64);
    let count = items.len() as u64;
    let read = |(key, expected): (Bytes, Option<Bytes>)| {
        let demo = demo.clone();
        async move {
            let read = demo.bucket.get(key.clone()).r(n).send().await;
            let read = read.map_err(|error| {
                explain::operation("read a key", &error, &demo.client.topology())
            })?;
            let is_right = match (&read.values[..], expected) {
                ([value], Some(expected)) => value.value == expected,
                (values, _) => values.len() == 1,
            };
            Ok((key, is_right))
        }
    };
    let check = |(key, is_right): (Bytes, bool)| {
        step.advance(1);
        let key = String::from_utf8_lossy(&key).into_owned();
        if is_right {
            Ok(())
        } else {
            Err(broken(format!("{key} has a wrong value after the restart")))
        }
    };
    each(items, read, check).await?;
    step.end(&format!("{}, {n} replicas each, all correct", units::plural(count, "key")));
    Ok(())
}

async fn wait_until_held(demo: &Demo, node: NodeId, owns: u64) -> Outcome<u64> {
    let holds_all = async || {
        let held = held(demo, node).await?;
        if held >= owns {
            return Ok(held);
        }
        let missing = units::count(owns - held);
        Err(broken(format!("after every key was read the node still lacks {missing} of them")))
    };
    poll::until(TIMEOUT, INTERVAL, holds_all).await
}

/// Requests in flight: enough to keep every node's group commit busy.
const IN_FLIGHT: usize = 64;

/// Runs `work` concurrently on all items and passes each result to `done`, in completion order. Stops at the first failure.
pub(super) async fn each<I, F, T>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> F,
    mut done: impl FnMut(T) -> Outcome<()>,
) -> Outcome<()>
where
    F: Future<Output = Outcome<T>> + Send + 'static,
    T: Send + 'static,
{
    let mut waiting = items.into_iter();
    let mut running = JoinSet::new();
    loop {
        while running.len() < IN_FLIGHT {
            let Some(item) = waiting.next() else { break };
            running.spawn(work(item));
        }
        match running.join_next().await {
            None => return Ok(()),
            Some(Ok(outcome)) => done(outcome?)?,
            Some(Err(error)) => {
                return Err(Failure::unavailable(format!("a request task failed: {error}")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Account, Reply, Seen, each};
    use crate::terminal::failure::Failure;

    #[test]
    fn every_write_is_in_exactly_one_column() {
        let mut account = Account::default();
        for reply in [Reply::Acknowledged, Reply::NotApplied, Reply::Uncertain] {
            for seen in [Seen::Same, Seen::Other, Seen::Absent] {
                account.enter(reply, seen, 1);
            }
        }
        assert_eq!((account.writes, account.accounted()), (9, 9));
    }

    #[test]
    fn a_lost_write_a_phantom_and_wrong_bytes_each_break_the_promise() {
        let kept = |reply, seen| {
            let mut account = Account::default();
            account.enter(reply, seen, 2);
            account.is_kept()
        };
        assert!(kept(Reply::Acknowledged, Seen::Same));
        assert!(kept(Reply::NotApplied, Seen::Absent));
        assert!(kept(Reply::Uncertain, Seen::Same) && kept(Reply::Uncertain, Seen::Absent));
        assert!(!kept(Reply::Acknowledged, Seen::Absent));
        assert!(!kept(Reply::NotApplied, Seen::Same));
        assert!(!kept(Reply::Uncertain, Seen::Other));
    }

    #[tokio::test]
    async fn every_item_is_worked_on_once_and_the_first_failure_ends_it() {
        let mut sum = 0;
        let add = |number: u32| {
            sum += number;
            Ok(())
        };
        each(0..1_000, |number| async move { Ok(number) }, add).await.expect("no failure");
        assert_eq!(sum, 499_500);
        let fails = |number: u32| async move {
            if number == 7 { Err(Failure::usage("seven")) } else { Ok(()) }
        };
        let failure = each(0..1_000, fails, |()| Ok(())).await.expect_err("one fails");
        assert_eq!(failure.message(), "seven");
    }
}
