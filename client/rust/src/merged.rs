//! CRDTs: counters, sets, registers and maps that merge concurrent updates automatically.
//!
//! A CRDT bucket accepts operations instead of puts. Concurrent operations all take effect, whichever nodes coordinate them, and a retried
//! operation takes effect once. A read returns the merged value.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kvorum_client::{Client, Config, Endpoint};
//! use kvorum_protocol::mergeable::{FieldChange, Joined, Operation};
//! use kvorum_protocol::{BucketSettings, MergeRule};
//!
//! let client = Client::connect(Config::new([Endpoint::loopback(7401)])).await?;
//! let counters = BucketSettings { rule: MergeRule::Counter, ..BucketSettings::default() };
//! client.create_bucket("visits".parse()?, counters).await?;
//!
//! let visits = client.bucket("visits")?;
//! let done = visits.update("front page", Operation::Increment { by: 1 }).send().await?;
//! println!("{:?} on {} owners", done.value, done.acked_owners);
//! if let Some(Joined::Counter { negative, magnitude }) = &visits.read("front page").send().await?.value {
//!     println!("{}{magnitude}", if *negative { "-" } else { "" });
//! }
//!
//! let users = client.bucket("users")?; // whose rule is `MergeRule::Map`
//! let name = Operation::Assign { value: "Ada".into() };
//! let tags = Operation::Add { elements: vec!["new".into()] };
//! let changes = vec![
//!     FieldChange { name: "name".into(), change: name },
//!     FieldChange { name: "tags".into(), change: tags },
//! ];
//! users.update("ada", Operation::Fields { changes }).send().await?;
//! # Ok(())
//! # }
//! ```

use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::mergeable::Operation;
use kvorum_protocol::message::{Get, MergedDone, Request, Response, Update, UpdateDone};
use kvorum_protocol::{About, Context, OperationId};

use crate::bucket::{Bucket, Settings, merged_done, settings};
use crate::call::{Ready, Reply, only};
use crate::error::OperationError;

impl Bucket {
    /// Applies an operation to a counter, set, register or map. It has to fit the bucket's merge rule.
    pub fn update(&self, key: impl Into<Bytes>, change: Operation) -> UpdateRequest {
        let settings = Settings::new(&self.client);
        let (bucket, about) = (self.clone(), About::default());
        UpdateRequest { bucket, key: key.into(), change, about, replaces: None, settings }
    }

    /// Reads a counter, set, register or map. Buckets with other merge rules are read by [`Bucket::get`].
    pub fn read(&self, key: impl Into<Bytes>) -> ReadRequest {
        ReadRequest { bucket: self.clone(), key: key.into(), settings: Settings::new(&self.client) }
    }
}

settings! {
    UpdateRequest: about w strict deadline operation retry;
    ReadRequest: r strict deadline;
}

/// An operation that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct UpdateRequest {
    bucket: Bucket,
    key: Bytes,
    change: Operation,
    about: About,
    replaces: Option<Context>,
    settings: Settings,
}

impl UpdateRequest {
    /// Makes a [join](Operation::Join) or [restore](Operation::Restore) replace the value that was read with this context, instead of being
    /// merged with it.
    pub fn context(mut self, context: Context) -> Self {
        self.replaces = Some(context);
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// [`OperationError`]; [`is_not_applied`](OperationError::is_not_applied) says whether it is certain that nothing was
    /// applied.
    pub async fn send(self) -> Result<Reply<UpdateDone>, OperationError> {
        self.ready()?.send().await
    }

    pub(crate) fn ready(self) -> Result<Ready<UpdateDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let key = self.settings.key(&self.key)?;
        let (change, about, replaces) = (self.change, self.about, self.replaces);
        let update = Request::Update(Update { bucket, key, change, options, about, replaces });
        Ok(self.settings.write(&self.bucket, update, only!(Response::Update)))
    }
}

/// A read of a counter, set, register or map that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct ReadRequest {
    bucket: Bucket,
    key: Bytes,
    settings: Settings,
}

impl ReadRequest {
    /// Sends the request. A missing key is not an error: see [`MergedDone::complete`].
    ///
    /// # Errors
    /// [`OperationError`]; of class `Usage` where the bucket has another merge rule.
    pub async fn send(self) -> Result<Reply<MergedDone>, OperationError> {
        self.ready()?.send().await
    }

    pub(crate) fn ready(self) -> Result<Ready<MergedDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let get = Get::new(bucket, self.settings.key(&self.key)?, options);
        Ok(self.settings.read(&self.bucket, Request::Get(get), |response| match response {
            Response::Merged(done) => Some(merged_done(done)),
            _ => None,
        }))
    }
}
