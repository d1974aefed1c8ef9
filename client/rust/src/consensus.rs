//! Compare-and-set, in buckets with the rule `consensus`.
//!
//! Each key of such a bucket is linearizable, and each value has a *revision* that is higher than all earlier ones of its key.
//!
//! ```no_run
//! # async fn example(names: kvorum_client::Bucket) -> Result<(), kvorum_client::OperationError> {
//! match names.put("user/17", "taken").if_absent().send().await {
//!     Ok(claim) => drop(names.delete("user/17").if_revision(claim.revision()).send().await?),
//!     Err(error) if error.failed_at_revision().is_some() => println!("the name is in use"),
//!     Err(error) => return Err(error),
//! }
//! names.update_with("log", |old| [old.unwrap_or_default(), b"a line\n"].concat()).await?;
//! # Ok(())
//! # }
//! ```

use bytes::Bytes;
use kvorum_protocol::About;
use kvorum_protocol::message::PutDone;
use tokio::time::{Instant, sleep};

use crate::bucket::{Bucket, Reply};
use crate::error::OperationError;
use crate::limits;

impl Bucket {
    /// Atomically replaces a small value with `function` of it, which gets `None` if there is none. If another write intervenes, the key is
    /// read and `function` is called again. The content type and tags are kept, and the value gets the bucket's time to live.
    ///
    /// # Errors
    /// [`OperationError`]. A failed condition means that other writes intervened for [`limits::UPDATE_PATIENCE`]. A write with an unknown
    /// outcome is not repeated, because `function` could then take effect twice.
    pub async fn update_with<V: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        mut function: impl FnMut(Option<&[u8]>) -> V,
    ) -> Result<Reply<PutDone>, OperationError> {
        let (key, end, mut spread) = (key.into(), Instant::now() + limits::UPDATE_PATIENCE, 1);
        loop {
            let begun = Instant::now();
            let read = self.get(key.clone()).send().await?;
            let old = read.values.first();
            // The S3 gateway's tags describe the old bytes.
            let description = old.and_then(|old| old.about.retagged(":", &[]).description);
            let put = self.put(key.clone(), function(old.map(|old| &old.value[..])));
            let put = put.about(About { description, ..About::default() });
            match put.if_revision(read.revision()).send().await {
                Err(error) if error.failed_at_revision().is_some() && Instant::now() < end => {}
                result => return result,
            }
            let pause = (begun.elapsed() * spread).min(limits::UPDATE_PAUSE_LONGEST);
            sleep(pause.mul_f64(rand::random())).await;
            spread = (2 * spread).min(limits::UPDATE_SPREAD);
        }
    }
}
