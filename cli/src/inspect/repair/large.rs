//! The large values in `kv repair`: listing those that are below full redundancy or lost, and checking all of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvorum_client::{Client, OperationError};
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::ValueAtRisk;
use kvorum_protocol::{BucketName, Key};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::connect::{connect, explain};
use crate::state::health::Health;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Step, Style, Table, units};

/// How long a repair waits for the next part to be reconstructed.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The polling interval for values with missing fragments.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Keys whose large values lack fragments, each with whether a value is lost.
#[derive(Default)]
pub(super) struct Damaged(BTreeMap<(BucketName, Key), bool>);

impl Damaged {
    fn add(&mut self, bucket: BucketName, key: Key, is_lost: bool) {
        *self.0.entry((bucket, key)).or_default() |= is_lost;
    }

    fn lost(&self) -> u64 {
        self.0.values().filter(|is_lost| **is_lost).count() as u64
    }

    /// The exit code; `None` if no value is damaged.
    fn code(&self) -> Option<ExitCode> {
        let code = if self.lost() > 0 { ExitCode::Damaged } else { ExitCode::NotRepaired };
        (!self.0.is_empty()).then_some(code)
    }

    fn json(&self) -> Vec<Value> {
        let one = |((bucket, key), is_lost): (&(BucketName, Key), &bool)| {
            let state = if *is_lost { "lost" } else { "at_risk" };
            json!({ "bucket": bucket.as_str(), "key": key_text(key), "state": state })
        };
        self.0.iter().map(one).collect()
    }

    /// A table of the keys, if there are any, and a line with the totals.
    fn lines(&self, style: Style) -> Vec<String> {
        let mut table =
            Table::new(&[("bucket", Align::Left), ("key", Align::Left), ("state", Align::Left)]);
        for ((bucket, key), is_lost) in &self.0 {
            let state =
                if *is_lost { style.bad("lost") } else { style.warn("below full redundancy") };
            table.row(vec![bucket.to_string(), key_text(key), state]);
        }
        let (lost, all) = (self.lost(), self.0.len() as u64);
        let advice = if lost > 0 { ". Put a lost value again, or delete its key" } else { "" };
        let (lost, at_risk) = (units::count(lost), units::count(all - lost));
        let mut lines = if all > 0 { table.lines(style) } else { Vec::new() };
        lines.push(format!("large values: {at_risk} below full redundancy, {lost} lost{advice}"));
        lines
    }
}

/// `kv repair ls`.
pub(super) async fn list(connection: &ConnectionArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let (mut damaged, mut silent) = (Damaged::default(), Vec::new());
    let health = Health::ask(&client).await;
    for node in health.expected() {
        if !node.status.as_ref().is_ok_and(|status| status.large.is_some()) {
            silent.push(node.name.clone());
            continue;
        }
        let mut after = None;
        loop {
            let page = client.at_risk_of(node.id, after).await.map_err(|error| {
                explain::operation(
                    &format!("ask {} for its large values", node.name),
                    &error,
                    &client.topology(),
                )
            })?;
            for ValueAtRisk { bucket, key, is_lost, .. } in page.values {
                damaged.add(bucket, key, is_lost);
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
    }
    let unchecked = health.large_values().unchecked;
    if output.is_json() {
        output
            .json(&json!({ "values": damaged.json(), "unchecked": unchecked, "silent": silent }))?;
    } else {
        output.line(&damaged.lines(output.style()).join("\n"))?;
        if !silent.is_empty() {
            output.remark(&format!(
                "kv: the list may be incomplete: no report from {}",
                silent.join(", ")
            ));
        }
        if unchecked > 0 {
            output.remark(&format!("kv: {} not checked yet", units::plural(unchecked, "value")));
        }
    }
    let is_complete = silent.is_empty() && unchecked == 0;
    Ok(damaged.code().unwrap_or(if is_complete { ExitCode::Success } else { ExitCode::SomeSilent }))
}

/// A check of all large values. It finds them by listing keys, so it also detects a value that has lost every fragment.
#[derive(Default)]
pub(super) struct Check {
    checked: u64,
    /// The number of keys whose missing fragments were reconstructed.
    repaired: u64,
    damaged: Damaged,
    /// Why not all values were checked.
    failure: Option<String>,
}

/// A key with fragments that can be reconstructed now, and the number of affected parts.
type Lacking = (BucketName, Key, u32);

impl Check {
    /// Repairs every large value, and waits for missing fragments to be reconstructed.
    pub(super) async fn run(&mut self, client: &Client, output: Output) {
        self.failure = Some("it was interrupted".to_owned());
        let step = Step::measured(output, "check large values", 1);
        self.failure = self.repair_all(client, &step).await.err().map(|error| error.to_string());
        step.end(&format!("{} checked", units::plural(self.checked, "value")));
    }

    async fn repair_all(&mut self, client: &Client, step: &Step) -> Result<(), OperationError> {
        let mut lacking = Vec::new();
        for name in client.topology().buckets.keys() {
            let (bucket, mut after) = (client.bucket_named(name.clone()), None::<Key>);
            loop {
                let list = bucket.list(Vec::new());
                let list = match &after {
                    Some(after) => list.after(after.clone()),
                    None => list,
                };
                let page = list.send().await?.answer;
                for item in
                    page.items.into_iter().filter(|it| it.value_bytes > INLINE_VALUE_BYTES as u64)
                {
                    self.checked += 1;
                    lacking.extend(self.repair(client, name.clone(), item.key).await?);
                    step.reach_saying(
                        0,
                        format!("{} checked", units::plural(self.checked, "value")),
                    );
                }
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        let parts = |lacking: &[Lacking]| lacking.iter().map(|it| u64::from(it.2)).sum::<u64>();
        let mut gained = Instant::now();
        while !lacking.is_empty() && gained.elapsed() < TIMEOUT {
            let before = parts(&lacking);
            step.reach_saying(0, format!("{} to reconstruct", units::plural(before, "part")));
            sleep(POLL_INTERVAL).await;
            for (bucket, key, _) in std::mem::take(&mut lacking) {
                let known = self.damaged.0.len();
                let still = self.repair(client, bucket, key).await?;
                self.repaired += u64::from(still.is_none() && self.damaged.0.len() == known);
                lacking.extend(still);
            }
            if parts(&lacking) < before {
                gained = Instant::now();
            }
        }
        lacking.into_iter().for_each(|(bucket, key, _)| self.damaged.add(bucket, key, false));
        Ok(())
    }

    /// Repairs one key, and returns it if reconstruction is pending. Records it as damaged if its fragments cannot be reconstructed now.
    async fn repair(
        &mut self,
        client: &Client,
        bucket: BucketName,
        key: Key,
    ) -> Result<Option<Lacking>, OperationError> {
        let Some(values) = client.repair_key(bucket.clone(), key.clone()).await?.answer.large
        else {
            // Too few owners answered to determine the key's large values.
            self.damaged.add(bucket, key, false);
            return Ok(None);
        };
        let lacking = || values.iter().filter(|value| value.lacking > 0);
        if lacking().any(|value| value.unreadable > 0 || !value.silent.is_empty()) {
            let is_lost = lacking().any(|value| value.unreadable > 0 && value.silent.is_empty());
            self.damaged.add(bucket, key, is_lost);
            return Ok(None);
        }
        let parts = lacking().map(|value| value.lacking).sum();
        Ok((parts > 0).then_some((bucket, key, parts)))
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
