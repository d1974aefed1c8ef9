//! `kv bucket usage` and `kv bucket quota`.

use clap::{ArgGroup, Args};
use kvorum_client::Client;
use kvorum_protocol::BucketName;
use kvorum_protocol::message::{BucketUsage, Quota, UsageDone};
use serde_json::{Value, json};

use super::failed;
use crate::connect::connect;
use crate::state::quotas::{self, WARNED_SHARE};
use crate::terminal::args::{ConnectionArguments, OrNone, or_none};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Table, units};

pub(super) const USAGE_EXAMPLES: &str = "\
Examples:
  kv bucket usage
  kv bucket usage photos --json

Each value counts once, however many replicas or fragments it has. No keys are read.
";

pub(super) const QUOTA_EXAMPLES: &str = "\
Examples:
  kv bucket quota photos --bytes 500GiB
  kv bucket quota photos --bytes 2TB --versions 1000000
  kv bucket quota photos --bytes none                       removes the quota

It replaces both limits, and needs the operator's certificate.
A bucket over its quota refuses puts, and still takes deletes.
";

/// The width of the bar that shows how much of a quota is used.
const BAR_WIDTH: usize = 10;

/// Arguments of `kv bucket quota`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
pub(crate) struct QuotaArguments {
    /// The bucket
    name: BucketName,
    /// The limit on the sizes of its values and open uploads: 500GiB, 2TB or none
    #[arg(long, value_name = "SIZE", group = "limits", value_parser = or_none(size))]
    bytes: Option<OrNone<u64>>,
    /// The limit on the number of its values, old versions and delete markers, or none
    #[arg(long, value_name = "COUNT", group = "limits", value_parser = or_none(count))]
    versions: Option<OrNone<u64>>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "write a whole number".to_owned())
}

fn size(text: &str) -> Result<u64, String> {
    let (number, unit) =
        text.split_at(text.find(|it: char| !it.is_ascii_digit()).unwrap_or(text.len()));
    let power = |names: [&str; 6]| names.iter().position(|name| *name == unit).map(|it| it as u32);
    let binary = power(["B", "KiB", "MiB", "GiB", "TiB", "PiB"]).map(|power| 1_024u64.pow(power));
    let decimal = power(["B", "kB", "MB", "GB", "TB", "PB"]).map(|power| 1_000u64.pow(power));
    let bytes = binary
        .or(decimal)
        .zip(number.parse().ok())
        .and_then(|(unit, number)| unit.checked_mul(number));
    bytes.ok_or_else(|| "write a whole number and a unit, such as 500GiB or 2TB".to_owned())
}

/// An option that is omitted sets no limit, just as `none` does.
fn limit(option: Option<OrNone<u64>>) -> Option<u64> {
    match option {
        Some(OrNone(limit)) => limit,
        None => None,
    }
}

async fn read(client: &Client, name: Option<BucketName>) -> Outcome<UsageDone> {
    let reply =
        client.usage(name).await.map_err(|error| failed(client, "read the usage", &error))?;
    Ok(reply.answer)
}

pub(super) async fn show(
    name: Option<BucketName>,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let usage = read(&client, name).await?;
    if output.is_json() {
        let buckets = Vec::from_iter(usage.buckets.iter().map(usage_json));
        output.json(&json!({ "buckets": buckets, "complete": usage.is_complete }))?;
    } else {
        output.table(&table(&usage.buckets, output))?;
    }
    if usage.is_complete {
        return Ok(ExitCode::Success);
    }
    output.warn("these numbers are estimates, because no owner of some partitions has answered. kv status shows which nodes are down.");
    Ok(ExitCode::SomeSilent)
}

pub(super) async fn set_quota(options: &QuotaArguments, output: Output) -> Outcome<ExitCode> {
    let QuotaArguments { name, bytes, versions, connection } = options;
    let client = connect(connection, output).await?;
    let failure = |error| failed(&client, &format!("set the quota of bucket {name}"), &error);
    let shown = client.show_bucket(name.clone()).await.map_err(failure)?;
    let held = shown.buckets.first().and_then(|it| it.settings.quota).unwrap_or_default();
    let quota = Quota { bytes: limit(*bytes), versions: limit(*versions) };
    client.set_quota(name.clone(), quota).await.map_err(failure)?;
    if bytes.is_none() && held.bytes.is_some() || versions.is_none() && held.versions.is_some() {
        output
            .warn(&format!("this has replaced the whole quota, which was {}.", quotas::text(held)));
    }
    if output.is_json() {
        output.json(&json!({ "name": name.as_str(), "quota": quotas::json(quota) }))?;
    } else {
        output.line(&format!("quota of {name}: {}", quotas::text(quota)))?;
    }
    // The quota is set, even if the usage cannot be read.
    let usage = read(&client, Some(name.clone())).await.map_or(Vec::new(), |it| it.buckets);
    for warning in usage.iter().filter_map(quotas::warning) {
        output.remark(&warning);
    }
    Ok(ExitCode::Success)
}

fn table(buckets: &[BucketUsage], output: Output) -> Table {
    let (left, right) = (|name| (name, Align::Left), |name| (name, Align::Right));
    let columns = [
        left("bucket"),
        right("keys"),
        right("versions"),
        right("size"),
        left("quota"),
        left("used"),
    ];
    let (mut table, style) = (Table::new(&columns), output.style());
    for bucket @ BucketUsage { name, usage, quota } in buckets {
        let used = quotas::used_share(bucket).map(|share| {
            let text =
                format!("{} {}", units::bar(share.min(1.0), BAR_WIDTH), units::percent(share));
            if share >= WARNED_SHARE { style.warn(&text) } else { text }
        });
        table.row(vec![
            style.name(name.as_str()),
            units::count(usage.keys),
            units::count(usage.versions),
            units::bytes(usage.quota_bytes()),
            if used.is_some() { quotas::text(*quota) } else { style.dim("-") },
            used.unwrap_or_default(),
        ]);
    }
    table
}

fn usage_json(BucketUsage { name, usage, quota }: &BucketUsage) -> Value {
    json!({
        "name": name.as_str(),
        "keys": usage.keys,
        "versions": usage.versions,
        "bytes": usage.bytes,
        "upload_bytes": usage.upload_bytes,
        "quota": quotas::json(*quota),
    })
}

#[cfg(test)]
mod tests {
    use super::size;

    #[test]
    fn a_size_has_a_binary_or_a_decimal_unit() {
        assert_eq!(["0B", "2KiB", "3TB"].map(size), [Ok(0), Ok(2_048), Ok(3_000_000_000_000)]);
        for text in ["5", "1.5GiB", "GiB", "-1B", "5G", "99999999PiB"] {
            assert!(size(text).is_err(), "{text}");
        }
    }
}
