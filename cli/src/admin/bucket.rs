//! `kv bucket create|set|show|ls|delete`: the buckets and their settings.

mod usage;

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use kvorum_client::{Client, ErrorKind, OperationError, Topology, pinned_names};
use kvorum_protocol::message::{Bucket, BucketSettings};
use kvorum_protocol::{
    BucketLock, BucketName, DefaultRetention, MergeRule, RequestError, S3_STATE_BUCKETS,
    Versioning, limits,
};
use serde_json::{Value, json};

use crate::admin::stale::current_or_local;
use crate::connect::{connect, explain};
use crate::state::quorums::UnmetQuorum;
use crate::state::quotas;
use crate::state::survey::members_if_available;
use crate::terminal::args::{self, ConnectionArguments, OrNone, or_none};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};
use crate::terminal::progress::KeyProgress;
use crate::terminal::{question, retention};

/// The subcommands of `kv bucket`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BucketVerb {
    /// Create a bucket
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        #[command(flatten)]
        settings: SettingsArguments,
        /// How concurrent writes are merged; cannot be changed later
        #[arg(long, default_value = "siblings", default_value_if("object_lock", "true", "consensus"), value_name = "RULE", value_parser = rule_parser())]
        rule: MergeRule,
        /// Replication factor: the number of replicas of each key, 1 to 5; cannot be changed later
        #[arg(short, long, default_value_t = 3, value_name = "COUNT", value_parser = n_parser())]
        n: u8,
    },
    /// Change a bucket's settings
    #[command(after_help = SET_EXAMPLES)]
    Set {
        #[command(flatten)]
        settings: SettingsArguments,
        /// Accepted only to report that it cannot be changed
        #[arg(short, long, hide = true)]
        n: Option<u8>,
    },
    /// Delete an empty bucket
    #[command(aliases = ["rm", "remove"], after_help = DELETE_EXAMPLES)]
    Delete(DeleteArguments),
    /// Show a bucket's settings
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        /// The bucket
        name: BucketName,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// List the buckets
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls {
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Show how many keys, versions and bytes the buckets hold, and their quotas
    #[command(alias = "du", after_help = usage::USAGE_EXAMPLES)]
    Usage {
        /// The bucket [default: all]
        name: Option<BucketName>,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Limit the bytes or the versions of a bucket
    #[command(after_help = usage::QUOTA_EXAMPLES)]
    Quota(usage::QuotaArguments),
}

/// Arguments of `kv bucket delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArguments {
    /// The bucket
    name: BucketName,
    /// First delete all its keys and their versions, permanently; asks on a terminal
    #[arg(long)]
    force: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    /// Allow deleting s3_state, and with it the policies, lifecycle rules, CORS rules, tags, ACLs and multipart uploads of all S3 buckets
    #[arg(long)]
    s3_state: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

const CREATE_EXAMPLES: &str = "\
Examples:
  kv bucket create shop
  kv bucket create audit -w 3
  kv bucket create ledger --n 5               five copies of each key: two machines may fail
  kv bucket create sessions --ttl 12h         kv put --ttl overrides it for one value
  kv bucket create visits --rule counter      kv counter add, instead of kv put
  kv bucket create locks --rule consensus     compare-and-set and kv lock; needs a majority of the owners
  kv bucket create seen --rule lossy-lww      last write wins, by the nodes' clocks
  kv bucket create vault --object-lock --default-retention governance:30d
";

const SET_EXAMPLES: &str = "\
Examples:
  kv bucket set shop -r 1 -w 2
  kv bucket set shop -w 3
  kv bucket set notes --versioning enabled
  kv bucket set photos --erasure-code-over 256KiB
  kv bucket set sessions --ttl never          existing values keep their expiry time
";

const DELETE_EXAMPLES: &str = "\
Examples:
  kv bucket delete shop                       exit 4 if it has keys
  kv bucket delete shop --force --yes         with all its keys, without asking
";

const SHOW_EXAMPLES: &str = "\
Examples:
  kv bucket show shop
  kv bucket show default --json
";

const LIST_EXAMPLES: &str = "\
Examples:
  kv bucket ls
  kv bucket ls --json
";

fn rule_parser() -> impl TypedValueParser<Value = MergeRule> {
    PossibleValuesParser::new(MergeRule::ALL.map(MergeRule::name)).map(|name| {
        let named = |rule: &MergeRule| rule.name() == name;
        MergeRule::ALL.into_iter().find(named).expect("one of the possible values")
    })
}

fn versioning_parser() -> impl TypedValueParser<Value = Versioning> {
    let names = PossibleValuesParser::new(
        [Versioning::Enabled, Versioning::Suspended].map(Versioning::name),
    );
    names.map(|name| Versioning::named(&name).expect("one of the possible values"))
}

fn n_parser() -> impl TypedValueParser<Value = u8> {
    clap::value_parser!(u8).range(1..=i64::from(limits::COPIES))
}

fn inline_bytes(text: &str) -> Result<u32, &'static str> {
    let in_unit =
        |unit, bytes: u32| text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(bytes);
    let bytes = in_unit("KiB", 1 << 10).or(in_unit("MiB", 1 << 20));
    bytes
        .filter(|bytes| limits::BUCKET_INLINE_BYTES.contains(bytes))
        .ok_or("write a whole number and a unit, from 128KiB to 1MiB")
}

/// Arguments of `kv bucket create` and `kv bucket set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SettingsArguments {
    /// The bucket
    pub(crate) name: BucketName,
    /// Default read quorum: how many nodes must answer a read
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) r: Option<u8>,
    /// Default write quorum: how many nodes must store a write durably
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) w: Option<u8>,
    /// Default time to live of values: 12h, 30d or never
    #[arg(long, value_name = "DURATION", value_parser = args::ttl)]
    pub(crate) ttl: Option<Duration>,
    /// Keep the values that puts and deletes replace; needs the rule consensus
    #[arg(long, value_name = "STATE", value_parser = versioning_parser())]
    pub(crate) versioning: Option<Versioning>,
    /// Erasure-code values over this size, from 128KiB to 1MiB; needs the rule consensus [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = inline_bytes)]
    pub(crate) erasure_code_over: Option<u32>,
    /// Allow retentions and legal holds, and enable versioning; cannot be undone
    #[arg(long)]
    object_lock: bool,
    /// The retention of new versions, such as governance:30d or compliance:7y, or none; needs Object Lock
    #[arg(long, value_name = "MODE:DURATION", value_parser = or_none(retention::default_retention))]
    default_retention: Option<OrNone<DefaultRetention>>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

pub(crate) async fn run(verb: BucketVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        BucketVerb::Create { settings, rule, n } => create(&settings, rule, n, output).await,
        BucketVerb::Set { settings, n: None } => set(&settings, output).await,
        BucketVerb::Set { n: Some(_), .. } => Err(Failure::usage(
            "the replication factor n cannot be changed after a bucket is created",
        )
        .advise(
            "Create another bucket with kv bucket create NAME --n COUNT, and write the keys there.",
        )),
        BucketVerb::Show { name, connection } => {
            let client = connect(&connection, output).await?;
            let current = async { Ok(client.show_bucket(name.clone()).await?.answer.buckets) };
            // Only a majority could say that there is no such bucket.
            let local = async || {
                let mut known = client.local_buckets().await.ok()?.answer.buckets.into_iter();
                known.find(|bucket| bucket.name == name).map(|bucket| vec![bucket])
            };
            let shown = current_or_local(current, local).await;
            let shown =
                shown.map_err(|error| failed(&client, &format!("show bucket {name}"), &error))?;
            let shown = shown.with_warning(output);
            let code = one(&client, &shown, output)?;
            name_tokens_beside_policy(&client, &shown, output).await;
            Ok(code)
        }
        BucketVerb::Usage { name, connection } => usage::show(name, &connection, output).await,
        BucketVerb::Quota(options) => usage::set_quota(&options, output).await,
        BucketVerb::Delete(options) => delete(&options, output).await,
        BucketVerb::Ls { connection } => {
            let client = connect(&connection, output).await?;
            let list =
                current_or_local(client.list_buckets(), async || client.local_buckets().await.ok())
                    .await;
            let list = list.map_err(|error| failed(&client, "list the buckets", &error))?;
            all(&client.topology(), &list.with_warning(output).buckets, output)
        }
    }
}

async fn create(
    options: &SettingsArguments,
    rule: MergeRule,
    n: u8,
    output: Output,
) -> Outcome<ExitCode> {
    check_ttl(rule, options)?;
    check_quorums(n, options)?;
    let settings = BucketSettings { rule, ..BucketSettings::default() };
    check_lock(&settings, options)?;
    let settings = settings.with_n(n);
    let settings =
        changed(settings.map_err(|invalid| Failure::usage(invalid.to_string()))?, options);
    let client = connect(&options.connection, output).await?;
    let made = client.create_bucket(options.name.clone(), settings).await;
    let made = made.map_err(|error| {
        let failure = failed(&client, &format!("create bucket {}", options.name), &error);
        let option = match rule {
            MergeRule::Consensus => "--rule consensus".to_owned(),
            _ => format!("--n {n}"),
        };
        match &error.kind {
            ErrorKind::Answered {
                error: RequestError::ChangeRefused { .. } | RequestError::OldNode { .. },
                ..
            } => failure.advise(format!(
                "The first bucket with {option} changes the layout. kv cluster status shows what blocks that."
            )),
            _ => failure,
        }
    })?;
    for remark in
        made.buckets.iter().flat_map(|made| remarks(&made.settings, members(&client.topology())))
    {
        output.remark(&remark);
    }
    warn_of_shrinking(&client, &made.buckets, output).await;
    one(&client, &made.buckets, output)
}

/// A policy binds only S3 requests. Only the operator may list the tokens that it does not bind.
async fn name_tokens_beside_policy(client: &Client, buckets: &[Bucket], output: Output) {
    let Some(Bucket { name, .. }) = buckets.first().filter(|it| it.settings.has_policy) else {
        return;
    };
    let Ok(listed) = client.list_tokens().await else { return };
    let now_ms = client.time_ms();
    let tokens = listed.tokens.iter().filter(|token| {
        let is_valid =
            token.revoked_at_ms.is_none() && token.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms);
        is_valid && token.scope.s3.is_none() && token.scope.sees(&token.grants, name)
    });
    let names = Vec::from_iter(tokens.map(|token| format!("{} ({})", token.name, token.id)));
    if !names.is_empty() {
        output.remark(&format!(
            "an S3 policy does not apply to these native tokens: {}",
            names.join(", ")
        ));
    }
}

/// Names a key whose version keeps a bucket from being deleted, if one can be found.
async fn check_not_protected(client: &Client, name: &BucketName) -> Outcome<()> {
    let Ok(Some(found)) = client.bucket_named(name.clone()).first_protected().await else {
        return Ok(());
    };
    let (name, key) = (name.plain(), key_text(&found.answer.key));
    let message = format!("cannot delete bucket {name}: Object Lock protects a version of {key}");
    Err(Failure::new(ExitCode::Refused, message).advise(format!(
        "kv versions ls --bucket {name} shows each version's retention and legal hold."
    )))
}

/// Refuses a bucket that the S3 gateways use, so that a loop over all buckets spares it.
fn check_not_s3_state(client: &Client, options: &DeleteArguments) -> Outcome<()> {
    let name = &options.name;
    if options.s3_state || !name.is_s3_state() || !client.topology().is_consensus(name) {
        return Ok(());
    }
    let (contents, condition) = if name.as_str() == S3_STATE_BUCKETS[0] {
        ("configurations and multipart uploads of S3 buckets", "no S3 gateway is in use any more")
    } else {
        ("multipart uploads of S3 buckets with N = 5", "no such bucket has an open upload")
    };
    let message = format!("bucket {name} holds the {contents}; nothing was deleted");
    Err(Failure::new(ExitCode::Refused, message).advise(format!("If {condition}, add --s3-state.")))
}

/// Scripts are not asked: for them, `--force` is the confirmation.
fn confirm_delete(options: &DeleteArguments) -> Outcome<()> {
    let text =
        format!("Permanently delete bucket {} with all its keys and versions?", options.name);
    if options.yes || !question::is_on_terminal() || question::ask(&text)? {
        return Ok(());
    }
    Err(Failure::new(ExitCode::Refused, "nothing was deleted"))
}

fn needs_every_node(client: &Client, bucket: &BucketName, error: &OperationError) -> bool {
    let Some(RequestError::Unavailable { needed, .. }) = error.refusal() else { return false };
    let topology = client.topology();
    let nodes = topology.layout.members().len();
    // With fewer nodes, a majority is all of them too.
    nodes > 2 && usize::from(*needed) >= nodes && !topology.is_consensus(&bucket.plain())
}

fn is_forbidden(error: &OperationError) -> bool {
    matches!(error.refusal(), Some(RequestError::Forbidden { .. }))
}

async fn delete(options: &DeleteArguments, output: Output) -> Outcome<ExitCode> {
    let (name, force) = (&options.name, options.force);
    let client = &connect(&options.connection, output).await?;
    check_not_s3_state(client, options)?;
    let doing = format!("delete bucket {name}");
    let failure = |error| failed(client, &doing, &error);
    let mut keys = 0;
    // The deletion itself may take a minute. Without a majority, this read fails within --timeout.
    let exact = match client.show_bucket(name.clone()).await {
        Ok(shown) => pinned_names(&shown.buckets).pop().unwrap_or_else(|| name.clone()),
        // The deletion's refusal names the right that is missing.
        Err(error) if is_forbidden(&error) => name.clone(),
        Err(error) => return Err(failure(error)),
    };
    // The first try shows that the caller may delete this bucket, before any key is deleted.
    match client.delete_bucket(exact.clone()).await {
        Err(error) if force && error.refusal() == Some(&RequestError::BucketNotEmpty) => {
            confirm_delete(options)?;
            check_not_replaced(client, &exact).await?;
            let mut progress = KeyProgress::begin(output, "Deleting", None);
            let cleared = client
                .bucket_named(exact.clone())
                .clear(|| {
                    keys += 1;
                    progress.advance()
                })
                .await;
            if cleared
                .as_ref()
                .is_err_and(|it| keys == 0 && it.refusal() == Some(&RequestError::Locked))
            {
                check_not_protected(client, &exact).await?;
            }
            let unfinished = |error: OperationError| {
                let is_gone = error.refusal() == Some(&RequestError::NoSuchBucket);
                let is_refused =
                    is_forbidden(&error) || error.refusal() == Some(&RequestError::Locked);
                if keys == 0 && is_refused || is_gone {
                    return failure(error);
                }
                let repeat = match error.refusal() {
                    Some(RequestError::BucketNotEmpty) => {
                        "Stop its writers, and repeat the command."
                    }
                    _ => "Repeat the command to delete the rest.",
                };
                let message =
                    format!("bucket {name} is not deleted, but some of its keys may be: {error}");
                let causes = explain::causes(&error, &client.topology());
                Failure::new(ExitCode::Unknown, message).advise_all(causes).advise(repeat)
            };
            cleared.map_err(unfinished)?;
            progress.end(&units::plural(keys, "key"));
            client.delete_bucket(exact).await.map_err(unfinished)?;
        }
        Err(error) if needs_every_node(client, &exact, &error) => {
            return Err(failure(error)
                .advise("Deleting a bucket that has ever had W = 1 needs every node."));
        }
        deleted => deleted.map_err(failure)?,
    }
    if output.is_json() {
        output.json(&json!({ "name": name.as_str(), "deleted_keys": keys }))?;
    }
    Ok(ExitCode::Success)
}

/// A question may stay open for long. Requests for the earlier bucket would fail, but with the claim that the name is unused.
async fn check_not_replaced(client: &Client, pinned: &BucketName) -> Outcome<()> {
    let name = pinned.plain().into_owned();
    let Ok(shown) = client.show_bucket(name.clone()).await else { return Ok(()) };
    if pinned.generation().is_none() || pinned_names(&shown.buckets).contains(pinned) {
        return Ok(());
    }
    let message =
        format!("bucket {name} was deleted and created again meanwhile; the new one is unchanged");
    Err(Failure::new(ExitCode::Conflict, message)
        .advise("Repeat the command to delete the new one too."))
}

async fn set(options: &SettingsArguments, output: Output) -> Outcome<ExitCode> {
    if options.r.is_none()
        && options.w.is_none()
        && options.ttl.is_none()
        && options.versioning.is_none()
        && options.erasure_code_over.is_none()
        && !options.object_lock
        && options.default_retention.is_none()
    {
        return Err(Failure::usage(
            "nothing to change: give -r, -w, --ttl, --versioning, --erasure-code-over, --object-lock or --default-retention",
        ));
    }
    let client = connect(&options.connection, output).await?;
    let doing = format!("change bucket {}", options.name);
    let mut is_in_place = false;
    let change = |held: BucketSettings| -> Outcome<BucketSettings> {
        check_ttl(held.rule, options)?;
        check_lock(&held, options)?;
        if let Some(n) = held.n() {
            check_quorums(n, options)?;
        }
        let wanted = changed(held.clone(), options);
        is_in_place = wanted == held;
        Ok(wanted)
    };
    let changed = client.try_update_bucket(options.name.clone(), change).await;
    let changed = changed.map_err(|error| failed(&client, &doing, &error))??;
    if is_in_place && !output.is_json() {
        output
            .remark(&format!("kv: nothing to change: {} already has these settings", options.name));
    }
    if options.versioning.is_some() {
        client.await_bucket(&options.name, changed.buckets.first().map(|it| &it.settings)).await;
    }
    if options.r.or(options.w).is_some() {
        warn_of_shrinking(&client, &changed.buckets, output).await;
    }
    one(&client, &changed.buckets, output)
}

/// Refuses a time to live for counters, sets, registers and maps: every operation would keep the value alive.
fn check_ttl(rule: MergeRule, options: &SettingsArguments) -> Outcome<()> {
    match rule.is_mergeable() && options.ttl.is_some() {
        true => Err(Failure::usage(format!("values of a {} do not expire", rule.name()))),
        false => Ok(()),
    }
}

/// Object Lock cannot be turned off, so only its own option turns it on.
fn check_lock(held: &BucketSettings, options: &SettingsArguments) -> Outcome<()> {
    if options.object_lock && held.rule != MergeRule::Consensus {
        return Err(Failure::usage(format!(
            "Object Lock needs the rule consensus, not {}",
            held.rule.name()
        )));
    }
    if options.default_retention.is_some() && !options.object_lock && held.lock.is_none() {
        return Err(Failure::usage("a default retention needs Object Lock")
            .advise("Add --object-lock. That cannot be undone."));
    }
    Ok(())
}

/// Rejects a quorum above the replication factor.
fn check_quorums(n: u8, options: &SettingsArguments) -> Outcome<()> {
    for (name, quorum) in [('r', options.r), ('w', options.w)] {
        if let Some(quorum) = quorum.filter(|quorum| *quorum > n) {
            let message = format!("-{name} {quorum} is more than the bucket's n: give 1 to {n}");
            return Err(Failure::usage(message));
        }
    }
    Ok(())
}

/// Notes on a new bucket with a non-default replication factor. `members` counts the nodes that store data.
fn remarks(settings: &BucketSettings, members: u8) -> Vec<String> {
    let Some(n) = settings.n().filter(|_| settings.n() != BucketSettings::default().n()) else {
        return Vec::new();
    };
    let mut remarks = Vec::new();
    if n == 1 {
        remarks.push("one copy: a key is lost with its node's disk, and cannot be read while that node is down".to_owned());
    }
    if n > members {
        let nodes = units::plural(members.into(), "node");
        remarks.push(format!(
            "the cluster has {nodes}: each keeps a copy, and there will be {n} once enough nodes have joined"
        ));
    }
    remarks
}

fn unmet_quorums(buckets: &[Bucket], nodes: usize) -> Vec<UnmetQuorum> {
    buckets.iter().flat_map(|it| UnmetQuorum::of(&it.name, &it.settings, nodes)).collect()
}

fn warn(topology: &Topology, buckets: &[Bucket], output: Output) {
    for unmet in unmet_quorums(buckets, topology.layout.members().len()) {
        output.remark(&unmet.warning());
    }
}

/// Warns of quorums that the cluster can meet now, but not after the running layout change. Its plan has checked only the earlier settings.
async fn warn_of_shrinking(client: &Client, buckets: &[Bucket], output: Output) {
    let is_unmet_now = !unmet_quorums(buckets, client.topology().layout.members().len()).is_empty();
    // Every layout has a node, so most buckets need no further request.
    if is_unmet_now || unmet_quorums(buckets, 1).is_empty() {
        return;
    }
    let Some(cluster) = members_if_available(client).await else { return };
    let Some(target) = cluster.target() else { return };
    for unmet in unmet_quorums(buckets, target.members().len()) {
        output.remark(&unmet.warning_of_change());
    }
}

fn failed(client: &Client, doing: &str, error: &OperationError) -> Failure {
    explain::operation(doing, error, &client.topology())
}

/// Overrides the `known` settings with the options that were given.
fn changed(known: BucketSettings, options: &SettingsArguments) -> BucketSettings {
    let versioning = options.versioning.or(options.object_lock.then_some(Versioning::Enabled));
    let known = match versioning {
        Some(versioning) => known.with_versioning(versioning),
        None => known,
    };
    let lock = match options.default_retention {
        Some(OrNone(default_retention)) => Some(BucketLock { default_retention }),
        None => known.lock.or(options.object_lock.then(BucketLock::default)),
    };
    let ttl_ms = match options.ttl {
        None => known.ttl_ms,
        Some(ttl) => Some(ttl.as_millis() as u64).filter(|ttl_ms| *ttl_ms > 0),
    };
    let inline_bytes = options.erasure_code_over.or(known.inline_bytes);
    BucketSettings {
        r: options.r.or(known.r),
        w: options.w.or(known.w),
        ttl_ms,
        inline_bytes,
        lock,
        ..known
    }
}

fn one(client: &Client, buckets: &[Bucket], output: Output) -> Outcome<ExitCode> {
    if output.is_json() {
        let Some(bucket) = buckets.first() else {
            return Err(Failure::unavailable("the node sent an empty reply"));
        };
        warn(&client.topology(), buckets, output);
        output.json(&bucket_json(bucket, &client.topology()))?;
        return Ok(ExitCode::Success);
    }
    all(&client.topology(), buckets, output)
}

fn all(topology: &Topology, buckets: &[Bucket], output: Output) -> Outcome<ExitCode> {
    warn(topology, buckets, output);
    if output.is_json() {
        let list: Vec<Value> = buckets.iter().map(|bucket| bucket_json(bucket, topology)).collect();
        output.json(&json!({ "buckets": list }))?;
        return Ok(ExitCode::Success);
    }
    let mut table = Table::new(&[
        ("bucket", Align::Left),
        ("rule", Align::Left),
        ("n", Align::Right),
        ("r", Align::Right),
        ("w", Align::Right),
        ("ttl", Align::Right),
    ]);
    let style = output.style();
    for bucket in buckets {
        let n = bucket.settings.n();
        let quorum = |set: Option<u8>| match (set, owners(bucket, topology)) {
            (Some(number), _) => number.to_string(),
            (None, Some(owners)) => style.dim(&(owners / 2 + 1).to_string()),
            (None, None) => style.dim("majority"),
        };
        table.row(vec![
            style.name(bucket.name.as_str()),
            rule_text(&bucket.settings),
            n.map_or_else(|| "?".to_owned(), |n| n.to_string()),
            quorum(bucket.settings.r),
            quorum(bucket.settings.w),
            bucket.settings.ttl_ms.map_or_else(|| style.dim("-"), ttl),
        ]);
    }
    output.table(&table)?;
    Ok(ExitCode::Success)
}

/// The merge rule, with the settings that few buckets have.
fn rule_text(settings: &BucketSettings) -> String {
    let mut text = settings.rule.name().to_owned();
    if settings.versioning() != Versioning::Off {
        text += &format!(", versioning {}", settings.versioning().name());
    }
    if settings.inline_limit() < limits::INLINE_VALUE_BYTES {
        text += &format!(", erasure-coded over {} KiB", settings.inline_limit() >> 10);
    }
    match settings.lock.map(|lock| lock.default_retention) {
        Some(Some(default)) => {
            text += &format!(", object lock {}", retention::default_text(default))
        }
        Some(None) => text += ", object lock",
        None => {}
    }
    if let Some(quota) = settings.quota {
        text += &format!(", quota {}", quotas::text(quota));
    }
    text
}

/// Formats a time to live in the largest unit that divides it exactly.
fn ttl(ttl_ms: u64) -> String {
    let whole = args::TIME_UNITS.into_iter().find(|(ms, _)| ttl_ms.is_multiple_of(*ms));
    whole.map_or_else(String::new, |(ms, unit)| format!("{}{unit}", ttl_ms / ms))
}

/// The number of members that store data, capped at 255.
fn members(topology: &Topology) -> u8 {
    u8::try_from(topology.layout.members().len()).unwrap_or(u8::MAX)
}

/// The effective replication factor: less than n if the cluster has fewer nodes.
fn owners(bucket: &Bucket, topology: &Topology) -> Option<u8> {
    Some(bucket.settings.n()?.min(members(topology)))
}

fn bucket_json(bucket: &Bucket, topology: &Topology) -> Value {
    let settings = &bucket.settings;
    let default_retention = settings.lock.and_then(|lock| lock.default_retention);
    json!({
        "name": bucket.name.as_str(),
        "rule": settings.rule.name(),
        "class": settings.class.0,
        "n": settings.n(),
        "owners": owners(bucket, topology),
        "r": settings.r,
        "w": settings.w,
        "ttl_ms": settings.ttl_ms,
        "versioning": settings.versioning().name(),
        "erasure_code_over_bytes": settings.inline_limit(),
        "object_lock": settings.lock.is_some(),
        "default_retention": default_retention.map(|it| json!({ "mode": it.mode.name(), "duration_ms": it.duration_ms })),
        "quota": quotas::json(settings.quota.unwrap_or_default()),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use kvorum_protocol::message::BucketSettings;

    use super::{BucketVerb, changed, check_quorums, remarks, ttl};
    use crate::command::{Arguments, Verb};

    #[test]
    fn settings_without_an_option_are_unchanged() {
        let arguments =
            Arguments::try_parse_from(["kv", "bucket", "set", "shop", "-w", "3"]).expect("parses");
        let Verb::Bucket(BucketVerb::Set { settings: options, .. }) = arguments.verb else {
            panic!("another verb")
        };
        let known =
            BucketSettings { r: Some(1), w: Some(2), ttl_ms: Some(5), ..BucketSettings::default() };
        let expected = BucketSettings { w: Some(3), ..known.clone() };
        assert_eq!(changed(known, &options), expected);
        assert_eq!(["30d", "90m", "1500ms"], [2_592_000_000, 5_400_000, 1_500].map(ttl));
    }

    #[test]
    fn n_is_one_to_five_and_no_quorum_is_larger() {
        let is_taken = |options: &str| {
            let words = "kv bucket create shop".split(' ').chain(options.split(' '));
            match Arguments::try_parse_from(words).map(|arguments| arguments.verb) {
                Ok(Verb::Bucket(BucketVerb::Create { settings, n, .. })) => {
                    check_quorums(n, &settings).is_ok()
                }
                _ => false,
            }
        };
        assert_eq!(["--n 1", "-n 5 -w 5 -r 4", "-w 3"].map(is_taken), [true; 3]);
        assert_eq!(
            ["--n 0", "--n 6", "--n 2 -w 3", "--n 1 -r 2", "-w 4"].map(is_taken),
            [false; 5]
        );
    }

    #[test]
    fn more_copies_than_nodes_are_remarked_on() {
        let five = BucketSettings::default().with_n(5).expect("in range");
        assert_eq!(remarks(&five, 5), [""; 0]);
        assert_eq!(
            remarks(&five, 3),
            [
                "the cluster has 3 nodes: each keeps a copy, and there will be 5 once enough nodes have joined"
            ]
        );
    }
}
