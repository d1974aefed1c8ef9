//! Versioning: a `consensus` bucket can keep the values that puts and deletes replace.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use kvorum_protocol::{VersionEdit, Versioning};
//!
//! let notes = client.bucket("notes")?;
//! client.set_versioning(notes.name().clone(), Versioning::Enabled).await?;
//! let first = notes.put("todo", "milk").send().await?.revision();
//! let marker = notes.delete("todo").send().await?.revision();
//!
//! let history = notes.versions("todo", Some(first)).await?;
//! assert_eq!(history.versions[1].value.value, "milk");
//! // Removing the delete marker makes the value current again.
//! notes.edit_version("todo", marker, VersionEdit::Remove, None).await?;
//! # Ok(())
//! # }
//! ```
//!
//! In a bucket with [Object Lock](kvorum_protocol::lock), a version can have a retention and a legal hold:
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use kvorum_protocol::{About, Lock, Retention, RetentionMode, VersionEdit};
//!
//! let ledger = client.bucket("ledger")?;
//! let until_ms = client.time_ms() + 30 * 86_400_000;
//! let retention = Some(Retention { mode: RetentionMode::Compliance, until_ms });
//! let about = About::default().with_lock(Lock { retention, hold: false });
//! let revision = ledger.put("january", "closed").about(about).send().await?.revision();
//!
//! ledger.edit_version("january", revision, VersionEdit::Hold { hold: true }, None).await?;
//! assert!(ledger.edit_version("january", revision, VersionEdit::Remove, None).await.is_err());
//! # Ok(())
//! # }
//! ```

use bytes::Bytes;
use kvorum_protocol::VersionEdit;
use kvorum_protocol::message::{EditVersion, GetVersions, KeyVersions, PutDone, Request, Response};

use crate::bucket::{Bucket, Reply, Settings, accept_put};
use crate::call::only;
use crate::error::OperationError;

impl Bucket {
    /// The metadata of a key's versions and delete markers, the newest first. The one with `revision`, or with 0 the newest, can be read
    /// with [`Bucket::open`] and [`exact`](crate::large::OpenRequest::exact).
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn versions(
        &self,
        key: impl Into<Bytes>,
        revision: Option<u64>,
    ) -> Result<Reply<KeyVersions>, OperationError> {
        let settings = Settings::new(&self.client);
        let (bucket, key, options) =
            (self.name.clone(), settings.key(&key.into())?, settings.options.clone());
        let request = Request::GetVersions(GetVersions { bucket, key, revision, options });
        settings.read(self, request, only!(Response::Versions)).send().await
    }

    /// Permanently removes a version, or changes its tags or its lock. `condition` is the revision that the current value must have, or 0 for none.
    ///
    /// # Errors
    /// [`OperationError`]; [`NoSuchVersion`](kvorum_protocol::RequestError::NoSuchVersion) if the key does not have it;
    /// [`Locked`](kvorum_protocol::RequestError::Locked) if its lock forbids the edit.
    pub async fn edit_version(
        &self,
        key: impl Into<Bytes>,
        revision: u64,
        edit: VersionEdit,
        condition: Option<u64>,
    ) -> Result<Reply<PutDone>, OperationError> {
        let settings = Settings::new(&self.client);
        let (bucket, key, options) =
            (self.name.clone(), settings.key(&key.into())?, settings.options.clone());
        let request =
            Request::EditVersion(EditVersion { bucket, key, revision, edit, condition, options });
        settings.write(self, request, accept_put).send().await
    }
}
