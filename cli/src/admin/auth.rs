//! `kv auth create|ls|revoke`: access tokens. The secret is generated locally and printed once. The cluster stores only its digest.

mod explain_request;

use std::time::Duration;

use clap::Subcommand;
use kvorum_client::{Client, OperationError};
use kvorum_protocol::access::{PrefixGrant, S3Role, S3Secret};
use kvorum_protocol::message::{ListedToken, TokenScope, TokenTerms};
use kvorum_protocol::{AccessToken, Grant, Key, Rights, TokenId, TokenName};
use kvorum_ring::NodeId;
use serde_json::{Value, json};

use crate::admin::stale::{Listed, current_or_local};
use crate::connect::{connect, explain};
use crate::terminal::args::{ConnectionArguments, long_duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

/// The subcommands of `kv auth`. They need the operator's certificate, or a cluster of `kv dev`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum AuthVerb {
    /// Create an access token and print it once
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// The token's name
        name: TokenName,
        /// Rights on a bucket or key prefix: any of read, write, admin and unlock, separated by commas; * means every bucket; may be repeated
        #[arg(long = "bucket", value_name = "BUCKET[/PREFIX]:RIGHTS", required = true, value_parser = grant)]
        grants: Vec<AnyGrant>,
        /// Create an S3 key, which only S3 gateways accept
        #[arg(long, conflicts_with_all = ["in_flight", "rate"])]
        s3: bool,
        /// Give these rights to everyone who can reach an S3 gateway
        #[arg(long, conflicts_with_all = ["s3", "in_flight", "rate"])]
        anonymous: bool,
        /// How long the token is valid [default: no expiry]
        #[arg(long, value_name = "TIME", value_parser = long_duration)]
        expires: Option<Duration>,
        /// Maximum concurrent requests per node; each item of a batch counts as one [default: no limit]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        in_flight: Option<u32>,
        /// Maximum requests per second per node; each item of a batch counts as one [default: no limit]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// List the access tokens and their rights
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls {
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Revoke an access token permanently, also on open connections
    #[command(after_help = REVOKE_EXAMPLES)]
    Revoke {
        /// The token's id or name; a name revokes all tokens with that name
        token: String,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Explain why an S3 gateway would allow or deny a request
    #[command(after_help = explain_request::EXAMPLES)]
    Explain(explain_request::ExplainArguments),
}

const CREATE_EXAMPLES: &str = "\
Examples:
  kv auth create orders --bucket orders:read,write > orders.token
  kv auth create reports --bucket orders:read --bucket audit:read --expires 30d
  kv auth create batch --bucket orders:read --in-flight 64 --rate 2000
  kv auth create backup --s3 --bucket backups/db/:read,write > backup.env
  kv auth create web --anonymous --bucket site/public/:read

The token is not stored anywhere: if you lose it, create a new one. Pass it to a client with
--token-file or KVORUM_TOKEN, never as an argument.
";

const LIST_EXAMPLES: &str = "\
Examples:
  kv auth ls
  kv auth ls --json
";

const REVOKE_EXAMPLES: &str = "\
Examples:
  kv auth revoke orders
  kv auth revoke 0123456789abcdef

Without a majority of the members, a name revokes only the tokens that one node knows, and the exit code is 6.
";

#[derive(Debug, Clone)]
pub(crate) enum AnyGrant {
    Bucket(Grant),
    Prefix(PrefixGrant),
}

fn grant(text: &str) -> Result<AnyGrant, String> {
    let parse = |text: &str| text.parse::<Grant>().map_err(|invalid| invalid.to_string());
    let Some((bucket, (prefix, rights))) =
        text.split_once('/').and_then(|(bucket, rest)| Some((bucket, rest.rsplit_once(':')?)))
    else {
        return parse(text).map(AnyGrant::Bucket);
    };
    let Grant { bucket, rights } = parse(&format!("{bucket}:{rights}"))?;
    let bucket = bucket
        .filter(|_| !rights.contains(Rights::ADMIN))
        .ok_or("a prefix needs one named bucket, and takes only read, write and unlock")?;
    let prefix = Key::new(prefix.to_owned()).ok().filter(|_| !prefix.ends_with('*'));
    Ok(AnyGrant::Prefix(PrefixGrant {
        bucket,
        prefix: prefix.ok_or("a prefix is 1 to 4,096 bytes, without a wildcard")?,
        rights,
    }))
}

pub(crate) fn draw_s3_key() -> S3Role {
    S3Role::Key { secret: Some(S3Secret(rand::random())) }
}

/// A new token without an expiry or limits.
pub(crate) fn draw(
    name: TokenName,
    given: Vec<AnyGrant>,
    s3: Option<S3Role>,
) -> (AccessToken, TokenTerms, TokenScope) {
    let (token, mut grants, mut prefixes) = (Client::draw_token(), Vec::new(), Vec::new());
    for grant in given {
        match grant {
            AnyGrant::Bucket(grant) => grants.push(grant),
            AnyGrant::Prefix(grant) => prefixes.push(grant),
        }
    }
    let terms = TokenTerms {
        name,
        digest: token.digest(),
        grants,
        created_at_ms: units::now_ms(),
        expires_at_ms: None,
        in_flight: None,
        rate: None,
    };
    (token, terms, TokenScope { prefixes, s3 })
}

pub(crate) async fn run(verb: AuthVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        AuthVerb::Create { name, grants, s3, anonymous, expires, in_flight, rate, connection } => {
            let client = connect(&connection, output).await?;
            let role = s3.then(draw_s3_key).or(anonymous.then_some(S3Role::Anonymous));
            let (token, terms, scope) = draw(name, grants, role);
            let expires_at_ms = expires.map(|after| {
                let after_ms = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
                terms.created_at_ms.saturating_add(after_ms)
            });
            create(
                &client,
                &token,
                TokenTerms { expires_at_ms, in_flight, rate, ..terms },
                scope,
                output,
            )
            .await
        }
        AuthVerb::Explain(options) => explain_request::run(options, output).await,
        AuthVerb::Ls { connection } => {
            let client = connect(&connection, output).await?;
            print(&list(&client).await?.with_warning(output), output)
        }
        AuthVerb::Revoke { token, connection } => {
            let client = connect(&connection, output).await?;
            revoke(&client, &token, output).await
        }
    }
}

async fn create(
    client: &Client,
    token: &AccessToken,
    terms: TokenTerms,
    scope: TokenScope,
    output: Output,
) -> Outcome<ExitCode> {
    let created_at_ms = terms.created_at_ms;
    let made = client.create_scoped_token(token.id(), terms, scope.clone()).await;
    let made = made.map_err(|error| failed(client, "create the token", &error))?;
    let Some(listed) = made.tokens.first() else {
        return Err(Failure::unavailable("the node sent an empty reply"));
    };
    let mut document = token_json(listed, created_at_ms);
    let shown = match scope.s3 {
        None => {
            document["token"] = json!(token.reveal());
            token.reveal()
        }
        Some(S3Role::Key { secret: Some(secret) }) => {
            document["access_key"] = json!(listed.id.to_string());
            document["secret_key"] = json!(secret.reveal());
            format!(
                "export AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}",
                listed.id,
                secret.reveal()
            )
        }
        Some(_) if output.is_json() => String::new(),
        Some(_) => return print(&made.tokens, output),
    };
    let printed = if output.is_json() {
        output.json(&document)
    } else {
        output.remark(&format!(
            "token {} ({}): {}; this is the only time that it is shown",
            listed.id,
            listed.name,
            rights(listed)
        ));
        output.line(&shown)
    };
    match printed {
        Ok(()) => Ok(ExitCode::Success),
        Err(failure) => Err(revoke_unshown(client, listed, &failure).await),
    }
}

/// Revokes a new token that could not be printed. Nobody could use it, and the command's failure must mean that no token was added.
async fn revoke_unshown(client: &Client, token: &ListedToken, failure: &Failure) -> Failure {
    let cause = failure.message();
    match client.revoke_token(token.id, units::now_ms()).await {
        Ok(_) => Failure::usage(format!("{cause}; the new token was revoked")),
        Err(_) => Failure::new(ExitCode::Unknown, format!("{cause}; the new token is still valid"))
            .advise(format!("Revoke it: kv auth revoke {}", token.id)),
    }
}

async fn list(client: &Client) -> Outcome<Listed<Vec<ListedToken>>> {
    let current = async { Ok(client.list_tokens().await?.answer.tokens) };
    let local = async || Some(client.local_tokens().await.ok()?.answer.tokens);
    current_or_local(current, local)
        .await
        .map_err(|error| failed(client, "list the tokens", &error))
}

/// How many of a name's latest revocations are sent again. Years of rotation leave many, and each may wait for a node that is down.
const REPEATED_REVOCATIONS: usize = 5;

/// Revokes a token, warns of the nodes that have missed that, and returns the token as it is listed now.
async fn revoke_one(
    client: &Client,
    token: &ListedToken,
    output: Output,
) -> Outcome<Vec<ListedToken>> {
    let done = client.revoke_token_and_confirm(token.id, units::now_ms()).await;
    let (done, missed) = done.map_err(|error| failed(client, "revoke the token", &error))?;
    warn_of_missed(client, &missed, token.id, output);
    Ok(done.answer.tokens)
}

async fn revoke(client: &Client, wanted: &str, output: Output) -> Outcome<ExitCode> {
    let named =
        |token: &&ListedToken| token.name.as_str() == wanted || token.id.to_string() == wanted;
    // A leaked token must be revocable without a majority.
    let Listed { answer: known, unconfirmed } = list(client).await?;
    let mut revoked = Vec::new();
    for token in known.iter().filter(named).filter(|token| {
        // Several tokens may share this name. Skip those that are already revoked, unless one was given by its id.
        token.revoked_at_ms.is_none() || token.id.to_string() == wanted
    }) {
        if token.revoked_at_ms.is_some() && !output.is_json() {
            output.remark(&format!("kv: nothing to change: token {wanted} is already revoked"));
        }
        revoked.extend(revoke_one(client, token, output).await?);
    }
    if revoked.is_empty() {
        // The command may be repeated because a node has missed the revocation.
        let mut earlier = Vec::from_iter(known.iter().filter(named));
        earlier.sort_by_key(|token| token.revoked_at_ms);
        for token in earlier.iter().rev().take(REPEATED_REVOCATIONS) {
            revoke_one(client, token, output).await?;
        }
    }
    if let Some(error) = unconfirmed.as_ref().filter(|_| revoked.is_empty()) {
        return Err(failed(client, "find the token", error));
    }
    if revoked.is_empty() {
        let message = match known.iter().any(|token| named(&token)) {
            true => format!("nothing to change: every token named {wanted} is already revoked"),
            false => format!("there is no token {wanted} that could be revoked"),
        };
        return Err(
            Failure::new(ExitCode::NotFound, message).advise("kv auth ls shows the tokens.")
        );
    }
    let is_by_name = revoked.iter().all(|token| token.id.to_string() != wanted);
    // Until an upgrade is finished, a node lists its own tokens even without a majority.
    let is_confirmed = unconfirmed.is_none() && client.topology().reaches_majority();
    if is_confirmed || !is_by_name {
        return print(&revoked, output);
    }
    // A closed pipe must not turn the incomplete revocation into a success.
    let _ = print(&revoked, output);
    let message = format!(
        "revoked {}, but a newer token named {wanted} may still be valid: no majority of the members confirms the list of tokens",
        units::plural(revoked.len() as u64, "token")
    );
    Err(Failure::new(ExitCode::Unknown, message).advise(
        "Repeat the command when a majority is reachable. kv status shows which nodes are down.",
    ))
}

/// Warns of the nodes that have not confirmed the revocation of a token.
pub(crate) fn warn_of_missed(client: &Client, nodes: &[NodeId], token: TokenId, output: Output) {
    let missed = Vec::from_iter(nodes.iter().map(|node| client.topology().name_of(*node)));
    if !missed.is_empty() {
        output.warn(&format!(
            "{} did not confirm the revocation, and may accept token {} until gossip brings it.",
            missed.join(", "),
            token
        ));
    }
}

fn failed(client: &Client, doing: &str, error: &OperationError) -> Failure {
    explain::operation(doing, error, &client.topology())
}

fn print(tokens: &[ListedToken], output: Output) -> Outcome<ExitCode> {
    let now_ms = units::now_ms();
    if output.is_json() {
        let list: Vec<Value> = tokens.iter().map(|token| token_json(token, now_ms)).collect();
        output.json(&json!({ "tokens": list }))?;
        return Ok(ExitCode::Success);
    }
    let mut table = Table::new(&[
        ("token", Align::Left),
        ("name", Align::Left),
        ("state", Align::Left),
        ("created (UTC)", Align::Left),
        ("expires (UTC)", Align::Left),
        ("in flight", Align::Right),
        ("per second", Align::Right),
        ("rights", Align::Left),
    ]);
    let style = output.style();
    for token in tokens {
        let state = match state(token, now_ms) {
            "valid" => style.good("valid"),
            other => style.dim(other),
        };
        let expires = token.expires_at_ms.map_or_else(|| "never".to_owned(), units::date);
        table.row(vec![
            token.id.to_string(),
            style.name(token.name.as_str()),
            state,
            units::date(token.created_at_ms),
            expires,
            limit(token.in_flight),
            limit(token.rate),
            rights(token),
        ]);
    }
    output.table(&table)?;
    Ok(ExitCode::Success)
}

fn limit(limit: Option<u32>) -> String {
    limit.map_or_else(|| "any".to_owned(), |limit| limit.to_string())
}

fn rights(token: &ListedToken) -> String {
    let grants = token
        .grants
        .iter()
        .map(Grant::to_string)
        .chain(token.scope.prefixes.iter().map(PrefixGrant::to_string));
    Vec::from_iter(grants.chain(s3_role(token).map(|role| format!("(S3 {role})")))).join(" ")
}

fn s3_role(token: &ListedToken) -> Option<&'static str> {
    token.scope.s3.as_ref().map(|role| if *role == S3Role::Anonymous { "anonymous" } else { "key" })
}

/// A stable name of the token's state.
fn state(token: &ListedToken, now_ms: u64) -> &'static str {
    match (token.revoked_at_ms, token.expires_at_ms) {
        (Some(_), _) => "revoked",
        (None, Some(expires_at_ms)) if expires_at_ms <= now_ms => "expired",
        _ => "valid",
    }
}

fn token_json(token: &ListedToken, now_ms: u64) -> Value {
    let grants: Vec<Value> = token
        .grants
        .iter()
        .map(|grant| {
            let bucket = grant.bucket.as_ref().map_or("*", |bucket| bucket.as_str());
            let rights = grant.rights.to_string();
            json!({ "bucket": bucket, "rights": rights.split(',').collect::<Vec<_>>() })
        })
        .collect();
    let prefixes = Vec::from_iter(token.scope.prefixes.iter().map(|it| {
let (prefix, rights) = (String::from_utf8_lossy(it.prefix.as_bytes()), it.rights.to_string());
json!({ "bucket": it.bucket.as_str(), "prefix": prefix, "rights": Vec::from_iter(rights.split(',')) }) }));
    json!({
        "id": token.id.to_string(),
        "name": token.name.as_str(),
        "state": state(token, now_ms),
        "grants": grants,
        "created_at_ms": token.created_at_ms,
        "expires_at_ms": token.expires_at_ms,
        "revoked_at_ms": token.revoked_at_ms,
        "in_flight": token.in_flight,
        "rate": token.rate,
        "prefix_grants": prefixes,
        "s3": s3_role(token),
    })
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::TokenId;
    use kvorum_protocol::message::ListedToken;

    use super::{state, token_json};

    #[test]
    fn a_revoked_token_is_revoked_whether_or_not_it_has_expired() {
        let mut token = ListedToken {
            scope: Default::default(),
            id: TokenId(1),
            name: "shop".parse().unwrap(),
            grants: vec!["*:read,write".parse().unwrap()],
            created_at_ms: 1,
            expires_at_ms: Some(10),
            revoked_at_ms: None,
            in_flight: Some(8),
            rate: None,
        };
        assert_eq!([state(&token, 9), state(&token, 10)], ["valid", "expired"]);
        let json = token_json(&token, 9);
        assert_eq!(json["grants"][0]["rights"], serde_json::json!(["read", "write"]));
        assert_eq!((json["in_flight"].as_u64(), json["rate"].as_u64()), (Some(8), None));
        token.revoked_at_ms = Some(5);
        assert_eq!([state(&token, 9), state(&token, 10)], ["revoked", "revoked"]);
    }
}
