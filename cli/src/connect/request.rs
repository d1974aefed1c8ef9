//! Prepares a command's requests: checks that the bucket supports them, and applies the command-line options.

use kvorum_client::bucket::{BatchGetRequest, DeleteRequest, GetRequest, Reply};
use kvorum_client::large::PutFromRequest;
use kvorum_client::merged::{ReadRequest, UpdateRequest};
use kvorum_client::{Client, OperationError, PutError, SessionToken, Topology};
use kvorum_protocol::message::{BatchGetDone, GetDone, MergedDone, PutDone, UpdateDone};
use kvorum_protocol::{BucketName, MergeRule};
use tokio::task::JoinSet;

use crate::terminal::args::{ReadArguments, WriteArguments};
use crate::terminal::failure::{Failure, Outcome};

/// Whether a command reads or writes values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// Checks that a command supports the bucket's merge rule. Deletes need no check, because they work with every rule.
///
/// # Errors
/// A usage failure that names the command to use instead. The request was not sent.
pub(crate) async fn check_rule(
    client: &Client,
    bucket: &BucketName,
    access: Access,
    is_for: impl Fn(MergeRule) -> bool,
) -> Outcome<()> {
    let rule = |topology: &Topology| topology.buckets.get(bucket).map(|settings| settings.rule);
    let rule = match rule(&client.topology()) {
        // The bucket may be newer than the cached topology. If no node knows it, the request itself fails.
        None => client.refresh_topology().await.ok().and_then(|topology| rule(&topology)),
        known => known,
    };
    match rule.filter(|rule| !is_for(*rule)) {
        None => Ok(()),
        Some(rule) => Err(wrong_verb(bucket, rule, access)),
    }
}

/// Checks that a bucket supports conditions, before a value is uploaded in vain.
///
/// # Errors
/// A usage failure that says how to create such a bucket.
pub(crate) fn check_consensus(client: &Client, bucket: &BucketName) -> Outcome<()> {
    let rule = client.topology().buckets.get(bucket).map(|settings| settings.rule);
    let Some(rule) = rule.filter(|rule| *rule != MergeRule::Consensus) else { return Ok(()) };
    let what = format!(
        "{bucket} has the rule {}, but conditions and locks need the rule consensus",
        rule.name()
    );
    Err(Failure::usage(what)
        .advise("Create such a bucket with: kv bucket create NAME --rule consensus"))
}

fn wrong_verb(bucket: &BucketName, rule: MergeRule, access: Access) -> Failure {
    let (read, write) = match rule {
        MergeRule::Siblings | MergeRule::LossyLww | MergeRule::Consensus => ("get", "put"),
        MergeRule::Counter => ("counter get", "counter add"),
        MergeRule::Set => ("set get", "set add"),
        MergeRule::Map => ("map get", "map set"),
        MergeRule::Register => ("register get", "register set"),
    };
    let verb = if access == Access::Read { read } else { write };
    Failure::usage(format!("{bucket} has the merge rule {}: use kv {verb}", rule.name()))
}

/// A request of the client library that can be sent in a session.
pub(crate) trait Request: Send + 'static {
    type Done: Send + 'static;
    type Error: Send + 'static;

    fn send(self) -> impl Future<Output = Answer<Self>> + Send;

    fn send_in(self, token: &mut SessionToken) -> impl Future<Output = Answer<Self>> + Send;
}

pub(super) type Answer<R> = Result<Reply<<R as Request>::Done>, <R as Request>::Error>;

/// A request that writes.
pub(crate) trait Write: Request {
    /// Applies the command-line options to the request.
    fn with(self, options: &WriteArguments) -> Self;
}

/// A request that reads.
pub(crate) trait Read: Request {
    /// Applies the command-line options to the request.
    fn with(self, options: &ReadArguments) -> Self;
}

macro_rules! request {
    ($request:ident: $done:ident, $error:ident) => {
        impl Request for $request {
            type Done = $done;
            type Error = $error;

            async fn send(self) -> Answer<$request> {
                $request::send(self).await
            }

            async fn send_in(self, token: &mut SessionToken) -> Answer<$request> {
                $request::send_in(self, token).await
            }
        }
    };
    (write $request:ident: $done:ident, $error:ident) => {
        request!($request: $done, $error);

        impl Write for $request {
            fn with(self, options: &WriteArguments) -> $request {
                let request = self.deadline(options.connection.timeout);
                let request = options.w.iter().fold(request, |request, w| request.w(*w));
                let request = if options.quorum.strict { request.strict() } else { request };
                let id = options.operation.iter();
                let request = id.fold(request, |request, id| request.operation(*id));
                if options.retry { request.retry() } else { request }
            }
        }
    };
    (read $request:ident: $done:ident) => {
        request!($request: $done, OperationError);

        impl Read for $request {
            fn with(self, options: &ReadArguments) -> $request {
                let request = self.deadline(options.connection.timeout);
                let request = options.r.iter().fold(request, |request, r| request.r(*r));
                if options.quorum.strict { request.strict() } else { request }
            }
        }
    };
}
request!(write PutFromRequest: PutDone, PutError);
request!(write DeleteRequest: PutDone, OperationError);
request!(write UpdateRequest: UpdateDone, OperationError);
request!(read GetRequest: GetDone);
request!(read BatchGetRequest: BatchGetDone);
request!(read ReadRequest: MergedDone);

/// Runs futures concurrently, and returns their results in input order.
pub(crate) async fn together<T: Send + 'static>(
    futures: impl IntoIterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let mut running = JoinSet::new();
    for (place, future) in futures.into_iter().enumerate() {
        running.spawn(async move { (place, future.await) });
    }
    let mut results = running.join_all().await;
    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::together;

    #[tokio::test]
    async fn results_come_in_the_order_of_the_futures() {
        let (first, second) = tokio::sync::oneshot::channel::<()>();
        let wait: std::pin::Pin<Box<dyn Future<Output = u8> + Send>> = Box::pin(async {
            second.await.expect("the other one ends");
            1
        });
        let end = Box::pin(async {
            first.send(()).expect("awaited");
            2
        });
        assert_eq!(together([wait, end]).await, [1, 2]);
    }
}
