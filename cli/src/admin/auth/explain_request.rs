//! `kv auth explain`: why an S3 gateway would allow or deny a request.

use std::net::IpAddr;

use clap::Args;
use kvorum_s3::{ExplainError, Explanation, Question};
use serde_json::json;

use crate::connect::{connect, explain};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv auth explain s3:DeleteObject data/7f --bucket backups --as restic
  kv auth explain s3:GetObject index.html --bucket site --public-acls      an unsigned request
  kv auth explain s3:ListBucket logs/ --bucket site --as 0123456789abcdef --source-ip 10.0.0.7

Exit 0: allowed, 4: denied. Locks and quotas may still refuse a request that is allowed.
";

/// Arguments of `kv auth explain`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExplainArguments {
    /// The action, as a policy names it
    action: String,
    /// The object's key, or the prefix of a listing
    key: Option<String>,
    /// The bucket
    #[arg(long, short, value_name = "NAME")]
    bucket: String,
    /// The access key or the name of the S3 key that signs the request [default: unsigned]
    #[arg(long = "as", value_name = "KEY")]
    signer: Option<String>,
    /// The client's address [default: unknown, as behind an untrusted proxy]
    #[arg(long, value_name = "IP")]
    source_ip: Option<IpAddr>,
    /// The request uses plain HTTP, and not HTTPS
    #[arg(long)]
    plain_http: bool,
    /// The request's header x-amz-server-side-encryption
    #[arg(long, value_name = "ALGORITHM")]
    encryption: Option<String>,
    /// The gateway runs with --public-acls
    #[arg(long)]
    public_acls: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) async fn run(options: ExplainArguments, output: Output) -> Outcome<ExitCode> {
    let ExplainArguments {
        action,
        key,
        bucket,
        signer,
        source_ip,
        plain_http,
        encryption,
        public_acls,
        connection,
    } = options;
    let question = Question {
        bucket,
        action,
        key,
        signer,
        source_ip,
        is_secure: !plain_http,
        encryption,
        public_acls,
    };
    let client = connect(&connection, output).await?;
    let explanation =
        kvorum_s3::explain(client.clone(), &question).await.map_err(|error| match error {
            ExplainError::Invalid(message) => Failure::usage(message),
            ExplainError::NotFound(message) => Failure::new(ExitCode::NotFound, message),
            ExplainError::Unreadable(message) => Failure::unavailable(message),
            ExplainError::Cluster(error) => {
                explain::read("read the S3 keys and buckets", &error, &client.topology())
            }
        })?;
    print(&explanation, output)?;
    Ok(if explanation.is_allowed { ExitCode::Success } else { ExitCode::Conflict })
}

fn print(
    Explanation { action, is_allowed, reason, statements }: &Explanation,
    output: Output,
) -> Outcome<()> {
    if output.is_json() {
        let statements = statements
            .iter()
            .map(|it| json!({ "statement": it.name, "effect": it.effect, "result": it.result }));
        let statements = Vec::from_iter(statements);
        return output.json(&json!({ "action": action, "allowed": is_allowed, "reason": reason, "statements": statements }));
    }
    let style = output.style();
    let verdict = if *is_allowed { style.good("allowed") } else { style.bad("denied") };
    output.line(&format!("{action} is {verdict}: {reason}"))?;
    if statements.is_empty() {
        return Ok(());
    }
    let mut table = Table::new(&["statement", "effect", "result"].map(|name| (name, Align::Left)));
    for statement in statements {
        table.row(vec![
            statement.name.clone(),
            statement.effect.to_owned(),
            statement.result.to_owned(),
        ]);
    }
    output.table(&table)
}
