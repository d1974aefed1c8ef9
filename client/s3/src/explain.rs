//! Explains why a gateway would allow or deny a request, without making it.

use std::net::IpAddr;

use kvorum_client::Client;
use s3s::S3Error;

use crate::access::Need;
use crate::access::decision::{Caller, Reason, is_valid};
use crate::api::read;
use crate::catalog::{Catalog, S3Bucket};
use crate::configuration::Configuration;
use crate::object;
use crate::policy::actions::{self, ACTIONS};
use crate::policy::{Effect, Fit, Statement};
use crate::source::Source;

/// A request that a client might send.
#[derive(Clone, Debug)]
pub struct Question {
    /// The bucket.
    pub bucket: String,
    /// Such as `s3:GetObject`.
    pub action: String,
    /// The object's key, or the prefix of a listing.
    pub key: Option<String>,
    /// The access key that signs it, or that key's name. `None` if it is not signed.
    pub signer: Option<String>,
    /// The client's address. Without it, conditions on the address count against the request, as behind an untrusted proxy.
    pub source_ip: Option<IpAddr>,
    /// Whether it is sent over HTTPS.
    pub is_secure: bool,
    /// Its header `x-amz-server-side-encryption`.
    pub encryption: Option<String>,
    /// Whether the gateway runs with `--public-acls`.
    pub public_acls: bool,
}

/// The answer to a [`Question`].
#[derive(Clone, Debug)]
pub struct Explanation {
    /// The action as Amazon spells it.
    pub action: String,
    /// Whether the request would be allowed.
    pub is_allowed: bool,
    /// What decides that.
    pub reason: String,
    /// All statements of the bucket's policy.
    pub statements: Vec<ExplainedStatement>,
}

/// What one statement of a policy does to a request.
#[derive(Clone, Debug)]
pub struct ExplainedStatement {
    /// Its position from 1, and its `Sid` if it has one.
    pub name: String,
    /// `Allow` or `Deny`.
    pub effect: &'static str,
    /// Whether it applies, or why not.
    pub result: &'static str,
}

/// Why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// The question is incomplete, or names an action that no policy can.
    #[error("{0}")]
    Invalid(String),
    /// The bucket or the S3 key does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The cluster is unavailable, or refuses the client.
    #[error(transparent)]
    Cluster(#[from] kvorum_client::OperationError),
    /// The bucket's configuration or the object cannot be read.
    #[error("{0}")]
    Unreadable(String),
}

impl From<S3Error> for ExplainError {
    fn from(error: S3Error) -> ExplainError {
        ExplainError::Unreadable(error.message().unwrap_or_default().to_owned())
    }
}

/// Decides a request as a gateway would now. `client` needs a gateway's or the operator's certificate.
///
/// # Errors
/// [`ExplainError`].
pub async fn explain(client: Client, question: &Question) -> Result<Explanation, ExplainError> {
    let (action, need) = action_of(question)?;
    let catalog = Catalog::new(client);
    catalog.refresh().await?;
    let (known, now_ms) = (catalog.known()?, catalog.client.time_ms());
    let Some(bucket) = known.buckets.get(&question.bucket) else {
        return Err(ExplainError::NotFound(format!("S3 has no bucket {}", question.bucket)));
    };
    let mut token = None;
    if let Some(signer) = &question.signer {
        let keys = known
            .tokens
            .iter()
            .filter(|(_, it)| is_valid(it, now_ms) && !known.anonymous.contains(it));
        token = match Vec::from_iter(
            keys.filter(|(id, it)| *id == signer || it.name.to_string() == *signer),
        )[..]
        {
            [(_, only)] => Some(only),
            [] => {
                return Err(ExplainError::NotFound(format!(
                    "no valid S3 key has the access key or name {signer}"
                )));
            }
            _ => {
                return Err(ExplainError::Invalid(format!(
                    "several S3 keys are named {signer}: give the access key"
                )));
            }
        };
    }
    let caller = Caller {
        token,
        anonymous: &known.anonymous,
        now_ms,
        public_acls: question.public_acls,
        encryption: question.encryption.as_deref(),
        source: Source {
            address: question.source_ip.map(|it| it.to_canonical()),
            is_secure: Some(question.is_secure),
        },
    };
    let configuration = match bucket.is_consensus() && catalog.has_state(&catalog.state) {
        true => catalog.read_configuration(bucket).await?,
        false => Default::default(),
    };
    if configuration.is_unreadable {
        return Err(ExplainError::Unreadable(
            "this release cannot read the bucket's policy".to_owned(),
        ));
    }
    let (is_allowed, reason) = decision(&caller, (bucket, &configuration), need, action).await?;
    let explained = |statement| explained(statement, &caller, &configuration, need, action);
    let statements = configuration.policy.statements.iter().map(explained).collect();
    Ok(Explanation { action: format!("s3:{action}"), is_allowed, reason, statements })
}

fn action_of(question: &Question) -> Result<(&'static str, Need<'_>), ExplainError> {
    let Some(action) = actions::named(&question.action) else {
        let mut names = Vec::from_iter(ACTIONS.iter().map(|it| it.name));
        names.dedup();
        let message = format!(
            "{} is not an action of policies, which are {}",
            question.action,
            names.join(", ")
        );
        return Err(ExplainError::Invalid(message));
    };
    let key = question.key.as_deref().unwrap_or_default();
    let fault = match (action.need.object(), action.need.prefix()) {
        (Some(_), _) if key.is_empty() => "needs the key of an object",
        (None, None) if !key.is_empty() => "concerns the bucket, and takes no key",
        _ => return Ok((action.name, action.need.at(key))),
    };
    Err(ExplainError::Invalid(format!("s3:{} {fault}", action.name)))
}

async fn decision(
    caller: &Caller<'_>,
    (bucket, configuration): (&S3Bucket, &Configuration),
    need: Need<'_>,
    action: &str,
) -> Result<(bool, String), ExplainError> {
    let honours_acls = caller.honours_acls(configuration.block.unwrap_or_default());
    Ok(match caller.decide((bucket.name.as_str(), Some(configuration)), need, action) {
        Reason::Denied(statement) => {
            (false, format!("statement {} of the policy denies it", statement.name))
        }
        Reason::Allowed(statement) => {
            (true, format!("statement {} of the policy allows it", statement.name))
        }
        Reason::Granted(token) => {
            (true, format!("a grant of token {} ({}) allows it", token.name, token.id))
        }
        Reason::BucketAcl => (true, "the bucket's public ACL allows it".to_owned()),
        Reason::Nothing
            if action == "GetObject" && honours_acls && has_public_acl(bucket, need).await? =>
        {
            (true, "the object's public ACL allows it".to_owned())
        }
        Reason::Nothing if matches!(need, Need::Unlock(_)) => {
            (false, "it needs a grant of write,unlock".to_owned())
        }
        Reason::Nothing => (false, "no grant, statement or ACL allows it".to_owned()),
    })
}

async fn has_public_acl(bucket: &S3Bucket, need: Need<'_>) -> Result<bool, ExplainError> {
    let found = read::find(bucket, need.object().unwrap_or_default(), None, false).await?;
    Ok(found.is_some_and(|it| !it.is_marker && object::is_public(&it.value)))
}

fn explained(
    statement: &Statement,
    caller: &Caller<'_>,
    configuration: &Configuration,
    need: Need<'_>,
    action: &str,
) -> ExplainedStatement {
    let access_key = caller.token.map(|token| token.id.to_string());
    let is_ignored = statement.effect == Effect::Allow
        && !caller.honours(statement, configuration.block.unwrap_or_default());
    let result = match statement.fit(&caller.request(access_key.as_deref(), need, action)) {
        Fit::OtherPrincipal => "names other principals",
        Fit::OtherAction => "names other actions",
        Fit::OtherResource => "names other resources",
        Fit::ConditionFails => "has a condition that does not hold",
        Fit::SourceUnknown => "depends on the client's address, which is unknown",
        Fit::Applies if is_ignored && caller.public_acls => {
            "is ignored because of RestrictPublicBuckets"
        }
        Fit::Applies if is_ignored => "is ignored without --public-acls",
        Fit::Applies => "applies",
    };
    let effect = if statement.effect == Effect::Allow { "Allow" } else { "Deny" };
    ExplainedStatement { name: statement.name.clone(), effect, result }
}
