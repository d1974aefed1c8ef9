//! The large values in `kv repair`: listing those that are below full redundancy or lost, and checking all of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt};
use kvorum_client::{Bucket, Client, ErrorKind, OperationError};
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::{GetOutcome, KeyVersions, ListItem, RepairedValue, ValueAtRisk};
use kvorum_protocol::{Actor, BucketName, Key, RequestError, Versioning};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::connect::reports::values_at_risk;
use crate::connect::{connect, explain};
use crate::inspect::repair::corrupt::CorruptRecords;
use crate::keys::lost::{KeyValues, Role};
use crate::state::health::{Health, NodeHealth};
use crate::terminal::args::{ConnectionArguments, DEFAULT_BUCKET};
use crate::terminal::encoding::{key_text, merge, with_key};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Step, Style, Table, units};

/// How long a repair waits for the next part to be reconstructed.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The polling interval for values with missing fragments.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of keys whose metadata is read with one request.
const KEYS_AT_ONCE: usize = 256;

/// A fragment with a read error is kept, so nothing replaces it, and its value is not reported as lost.
const UNREPAIRED_ADVICE: &str = "kv: if a value stays below full redundancy, check the disks and logs of the nodes that kv status names. \
    Move fragment files that cannot be read out of the data directory, and keep them: the value is then repaired, or listed as lost";

/// The large values that lack fragments: for each key its uploads, each with whether it is lost.
#[derive(Default)]
struct Damaged(BTreeMap<(BucketName, Key), BTreeMap<Option<Actor>, bool>>);

/// One damaged value, as it is shown.
struct Row {
    bucket: BucketName,
    key: Key,
    role: Role,
    /// The key could not be read, so it may have no large value at all.
    is_unchecked: bool,
    /// What to do, if the value is lost.
    advice: Option<String>,
}

impl Damaged {
    /// `upload` is `None` if the key's values could not be determined.
    fn add(&mut self, bucket: BucketName, key: Key, upload: Option<Actor>, is_lost: bool) {
        *self.0.entry((bucket, key)).or_default().entry(upload).or_default() |= is_lost;
    }

    /// Reads the keys, to tell which sibling or version each value is.
    async fn identify(self, client: &Client) -> Report {
        let read = |((bucket, key), uploads)| async move {
            let values = KeyValues::read(client, &bucket, &key).await;
            rows_of(&bucket, &key, &values, &uploads)
        };
        let rows = stream::iter(self.0).map(read).buffered(KEYS_AT_ONCE / 4);
        Report(rows.concat().await)
    }
}

fn rows_of(
    bucket: &BucketName,
    key: &Key,
    values: &KeyValues,
    uploads: &BTreeMap<Option<Actor>, bool>,
) -> Vec<Row> {
    let lost: Vec<Actor> =
        uploads.iter().filter(|(_, is_lost)| **is_lost).filter_map(|(it, _)| *it).collect();
    let row = |(upload, is_lost): (&Option<Actor>, &bool)| Row {
        bucket: bucket.clone(),
        key: key.clone(),
        role: upload.map_or(Role::Unknown, |upload| values.role(upload)),
        is_unchecked: upload.is_none(),
        advice: upload.filter(|_| *is_lost).map(|upload| values.advice(upload, &lost)),
    };
    let mut rows: Vec<Row> = uploads.iter().map(row).collect();
    rows.sort_by_key(|row| match row.role {
        Role::Version { revision, .. } => revision,
        _ => 0,
    });
    rows
}

/// The damaged values, in key order.
#[derive(Default)]
struct Report(Vec<Row>);

impl Report {
    fn lost(&self) -> u64 {
        self.0.iter().filter(|row| row.advice.is_some()).count() as u64
    }

    /// The exit code; `None` if no value is damaged.
    fn code(&self) -> Option<ExitCode> {
        let code = if self.lost() > 0 { ExitCode::Damaged } else { ExitCode::NotRepaired };
        (!self.0.is_empty()).then_some(code)
    }

    fn json(&self) -> Vec<Value> {
        let one = |Row { bucket, key, role, advice, .. }: &Row| {
            let state = if advice.is_some() { "lost" } else { "at_risk" };
            let mut document = with_key(key, json!({ "bucket": bucket.as_str(), "state": state }));
            merge(&mut document, role.json());
            document
        };
        self.0.iter().map(one).collect()
    }

    /// A table of the values, if there are any, the advice for each lost one, and a line with the totals.
    fn lines(&self, style: Style) -> Vec<String> {
        let has_roles = self.0.iter().any(|row| row.role.text().is_some());
        let columns = ["bucket", "key", "state", "value"].map(|name| (name, Align::Left));
        let mut table = Table::new(&columns[..if has_roles { 4 } else { 3 }]);
        let mut advice = Vec::new();
        for row in &self.0 {
            let state = match row.advice {
                Some(_) => style.bad("lost"),
                None if row.is_unchecked => style.warn("not checked: the key cannot be read"),
                None => style.warn("below full redundancy"),
            };
            let key = key_text(&row.key);
            let name = match row.bucket.as_str() {
                DEFAULT_BUCKET => key.clone(),
                bucket => format!("{key} in bucket {bucket}"),
            };
            advice.extend(row.advice.as_ref().map(|advice| format!("{name}: {advice}")));
            let cells = [row.bucket.to_string(), key, state];
            table.row(cells.into_iter().chain(row.role.text()).collect());
        }
        let (lost, all) = (self.lost(), self.0.len() as u64);
        let unchecked = self.0.iter().filter(|row| row.is_unchecked).count() as u64;
        let (lost, at_risk) = (units::count(lost), units::count(all - lost - unchecked));
        let mut lines = if all > 0 { table.lines(style) } else { Vec::new() };
        advice.dedup();
        if !advice.is_empty() {
            lines.push(KeyValues::BEFORE_REMOVAL.to_owned());
        }
        lines.extend(advice);
        lines.push(format!("large values: {at_risk} below full redundancy, {lost} lost"));
        lines
    }
}

/// Adds the values that one node lists, and returns their number.
async fn list_of(client: &Client, node: &NodeHealth, damaged: &mut Damaged) -> Outcome<u64> {
    let values = values_at_risk(client, node.id).await.map_err(|error| {
        let doing = format!("ask {} for its large values", node.name);
        explain::operation(&doing, &error, &client.topology())
    })?;
    let listed = values.len() as u64;
    for ValueAtRisk { bucket, key, upload, is_lost } in values {
        damaged.add(bucket, key, Some(upload), is_lost);
    }
    Ok(listed)
}

/// The number of values that the status counts beyond those `listed`. A node cannot name a value whose fragment headers it cannot read.
async fn count_unnamed(client: &Client, before: &Health, listed: u64) -> u64 {
    let beyond_listed = |health: &Health| {
        let totals = health.large_values();
        (totals.at_risk + totals.lost).saturating_sub(listed)
    };
    match beyond_listed(before) {
        0 => 0,
        // They may have been repaired during the listing.
        values => values.min(beyond_listed(&Health::ask(client).await)),
    }
}

/// `kv repair ls`.
pub(super) async fn list(connection: &ConnectionArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let (mut damaged, mut silent) = (Damaged::default(), Vec::new());
    let health = Health::ask(&client).await;
    // Like the status, this counts a value twice if a second node lists it because of a read error.
    let mut listed = 0;
    for node in health.expected() {
        match node.status.as_ref().is_ok_and(|status| status.large.is_some()) {
            true => listed += list_of(&client, node, &mut damaged).await?,
            false => silent.push(node.name.clone()),
        }
    }
    let (damaged, corrupt) = (damaged.identify(&client).await, CorruptRecords::of(&health));
    let unchecked = health.large_values().unchecked;
    let unnamed = count_unnamed(&client, &health, listed).await;
    if output.is_json() {
        output.json(&json!({
            "values": damaged.json(),
            "unnamed": unnamed,
            "unchecked": unchecked,
            "silent": silent,
            "corrupt_records": corrupt.json(),
        }))?;
    } else {
        let lines =
            [corrupt.lines(&client.topology(), output.style()), damaged.lines(output.style())]
                .concat();
        output.line(&lines.join("\n"))?;
        if !silent.is_empty() {
            output.remark(&format!(
                "kv: the list may be incomplete: no report from {}",
                silent.join(", ")
            ));
        }
        if unnamed > 0 {
            output.remark(&format!(
                "kv: {} below full redundancy cannot be listed, because a node cannot read its fragments. \
                 The value may also have been replaced or deleted",
                units::plural(unnamed, "further large value")
            ));
        }
        let has_values_at_risk = unnamed > 0 || damaged.0.len() as u64 > damaged.lost();
        if has_values_at_risk && silent.is_empty() {
            output.remark(UNREPAIRED_ADVICE);
        }
        if unchecked > 0 {
            output.remark(&format!("kv: {} not checked yet", units::plural(unchecked, "value")));
        }
    }
    Ok(match damaged.code() {
        Some(code) => code,
        None if unnamed > 0 || !corrupt.is_empty() => ExitCode::NotRepaired,
        None if !silent.is_empty() || unchecked > 0 => ExitCode::SomeSilent,
        None => ExitCode::Success,
    })
}

/// A check of all large values. It finds them by listing keys and versions, so it also detects a value that has lost every fragment.
#[derive(Default)]
pub(super) struct Check {
    checked: u64,
    /// The number of values whose missing fragments were reconstructed.
    repaired: u64,
    damaged: Report,
    /// Why not all values were checked.
    failure: Option<String>,
}

/// For each key, the values whose fragments can be reconstructed now.
type Lacking = BTreeMap<(BucketName, Key), Vec<RepairedValue>>;

impl Check {
    /// Repairs every large value, and waits for missing fragments to be reconstructed.
    pub(super) async fn run(&mut self, client: &Client, output: Output) {
        self.failure = Some("it was interrupted".to_owned());
        let step = Step::measured(output, "check large values", 1);
        let mut damaged = Damaged::default();
        let ended = self.repair_all(client, &mut damaged, &step).await;
        self.damaged = damaged.identify(client).await;
        self.failure = ended.err().map(|error| error.to_string());
        step.end(&format!("{} checked", units::plural(self.checked, "value")));
    }

    async fn repair_all(
        &mut self,
        client: &Client,
        damaged: &mut Damaged,
        step: &Step,
    ) -> Result<(), OperationError> {
        let mut lacking = Lacking::new();
        // The topology may lack a bucket that its node has missed.
        let buckets = client.list_buckets().await?.answer.buckets;
        let buckets = buckets.iter().map(|bucket| (&bucket.name, &bucket.settings));
        for (name, settings) in buckets.filter(|(_, it)| !it.rule.is_mergeable()) {
            let (bucket, mut after) = (client.bucket_named(name.clone()), None);
            loop {
                let (keys, next) = candidates(&bucket, settings.versioning(), after).await?;
                for key in keys {
                    self.checked += repair(client, (name, &key), damaged, &mut lacking).await?;
                    step.reach_saying(
                        0,
                        format!("{} checked", units::plural(self.checked, "value")),
                    );
                }
                after = next;
                if after.is_none() {
                    break;
                }
            }
        }
        self.await_reconstruction(client, lacking, damaged, step).await
    }

    /// Waits while the nodes make progress. Adds the values that are still incomplete then to `damaged`.
    async fn await_reconstruction(
        &mut self,
        client: &Client,
        mut lacking: Lacking,
        damaged: &mut Damaged,
        step: &Step,
    ) -> Result<(), OperationError> {
        let parts = |lacking: &Lacking| -> u64 {
            lacking.values().flatten().map(|value| u64::from(value.lacking)).sum()
        };
        let mut gained = Instant::now();
        while !lacking.is_empty() && gained.elapsed() < TIMEOUT {
            let before = parts(&lacking);
            step.reach_saying(0, format!("{} to reconstruct", units::plural(before, "part")));
            sleep(POLL_INTERVAL).await;
            for (name, earlier) in std::mem::take(&mut lacking) {
                repair(client, (&name.0, &name.1), damaged, &mut lacking).await?;
                let is_repaired = |value: &&RepairedValue| {
                    let mut still = lacking.get(&name).into_iter().flatten();
                    let mut failed = damaged.0.get(&name).into_iter().flat_map(BTreeMap::keys);
                    !still.any(|other| other.dot == value.dot)
                        && !failed.any(|upload| upload.is_none_or(|it| it == value.dot.actor))
                };
                self.repaired += earlier.iter().filter(is_repaired).count() as u64;
            }
            if parts(&lacking) < before {
                gained = Instant::now();
            }
        }
        for ((bucket, key), values) in lacking {
            for value in values {
                damaged.add(bucket.clone(), key.clone(), Some(value.dot.actor), false);
            }
        }
        Ok(())
    }

    /// The exit code; `None` if all values were checked and none is damaged.
    pub(super) fn code(&self) -> Option<ExitCode> {
        self.damaged.code().or(self.failure.as_ref().map(|_| ExitCode::NotRepaired))
    }

    pub(super) fn json(&self) -> Value {
        json!({ "checked": self.checked, "repaired": self.repaired, "values": self.damaged.json(), "failure": self.failure })
    }

    /// The result as text; empty if there are no large values.
    pub(super) fn lines(&self, style: Style) -> Vec<String> {
        let (checked, repaired) = (units::count(self.checked), units::count(self.repaired));
        match (&self.failure, self.damaged.0.is_empty()) {
            (Some(why), _) => vec![style.bad(&format!("not all large values were checked: {why}"))],
            (None, false) => self.damaged.lines(style),
            (None, true) if self.checked == 0 => Vec::new(),
            (None, true) => vec![style.good(&format!(
                "all large values have full redundancy: {checked} checked, {repaired} repaired"
            ))],
        }
    }
}

/// Waits for the reconstruction that the repair of a key has started. Returns whether all its values then have full redundancy.
pub(super) async fn await_fragments(
    client: &Client,
    (bucket, key): (&BucketName, &Key),
    values: &[RepairedValue],
    output: Output,
) -> Result<bool, OperationError> {
    let (mut damaged, mut lacking) = (Damaged::default(), Lacking::new());
    note_incomplete((bucket, key), values, &mut damaged, &mut lacking);
    if !lacking.is_empty() {
        let step = Step::measured(output, "reconstruct fragments", 1);
        Check::default().await_reconstruction(client, lacking, &mut damaged, &step).await?;
        step.end(if damaged.0.is_empty() { "done" } else { "incomplete" });
    }
    Ok(damaged.0.is_empty())
}

/// Repairs one key, notes its incomplete large values, and returns the number of all its large values.
async fn repair(
    client: &Client,
    (bucket, key): (&BucketName, &Key),
    damaged: &mut Damaged,
    lacking: &mut Lacking,
) -> Result<u64, OperationError> {
    let Some(values) = client.repair_key(bucket.clone(), key.clone()).await?.answer.large else {
        // Too few owners answered to determine the key's large values.
        damaged.add(bucket.clone(), key.clone(), None, false);
        return Ok(0);
    };
    note_incomplete((bucket, key), &values, damaged, lacking);
    Ok(values.len() as u64)
}

/// Adds each incomplete value to `lacking` if it is being reconstructed, and otherwise to `damaged`.
fn note_incomplete(
    (bucket, key): (&BucketName, &Key),
    values: &[RepairedValue],
    damaged: &mut Damaged,
    lacking: &mut Lacking,
) {
    for value in values.iter().filter(|value| value.lacking > 0) {
        if value.unreadable == 0 && value.silent.is_empty() {
            lacking.entry((bucket.clone(), key.clone())).or_default().push(value.clone());
        } else {
            damaged.add(bucket.clone(), key.clone(), Some(value.dot.actor), value.is_lost());
        }
    }
}

/// The keys of one page that may have a value with fragments, and the cursor of the next page.
///
/// A size proves nothing: a multipart upload may be tiny, and a record with many versions stores small values as fragments too. Listings
/// do not show that, so every key with an older version is a candidate.
async fn candidates(
    bucket: &Bucket,
    versioning: Versioning,
    after: Option<Key>,
) -> Result<(Vec<Key>, Option<Key>), OperationError> {
    let mut list = bucket.list(Vec::new());
    if let Some(after) = after {
        list = list.after(after);
    }
    let (mut keys, mut others) = (Vec::new(), Vec::new());
    let next = if versioning == Versioning::Off {
        let page = list.send().await?.answer;
        for ListItem { key, value_bytes, .. } in page.items {
            if value_bytes > INLINE_VALUE_BYTES as u64 { keys.push(key) } else { others.push(key) }
        }
        page.next
    } else {
        let page = list.send_versions(true).await?.answer;
        for KeyVersions { key, versions } in page.items {
            let has_older = versions.iter().skip(1).any(|version| !version.is_marker);
            if has_older { keys.push(key) } else { others.push(key) }
        }
        page.next
    };
    for batch in others.chunks(KEYS_AT_ONCE) {
        keys.extend(with_fragments(bucket, batch).await?);
    }
    Ok((keys, next))
}

/// The keys that have a current value with fragments, or that could not be read.
async fn with_fragments(bucket: &Bucket, keys: &[Key]) -> Result<Vec<Key>, OperationError> {
    let outcomes = match bucket.stat_batch(keys.to_vec()).send().await {
        Ok(reply) => reply.answer.outcomes,
        // A release that cannot read metadata has no small values with fragments either.
        Err(OperationError {
            kind: ErrorKind::Answered { error: RequestError::OldNode { .. }, .. },
            ..
        }) => Vec::new(),
        Err(error) => return Err(error),
    };
    let may_have_fragments = |outcome: &GetOutcome| match outcome {
        GetOutcome::Done(done) => done.values.iter().any(|value| value.large.is_some()),
        GetOutcome::Merged(_) | GetOutcome::Failed { error: RequestError::OldNode { .. } } => false,
        GetOutcome::Failed { .. } => true,
    };
    let found = keys.iter().zip(outcomes).filter(|(_, outcome)| may_have_fragments(outcome));
    Ok(found.map(|(key, _)| key.clone()).collect())
}
