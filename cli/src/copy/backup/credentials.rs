//! Checks the credentials that a service hands out, and marks its failures as its own.
//!
//! The library puts credentials into headers, and panics if they do not fit there. It also reports a failed renewal like a failed request
//! to the store.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, Error};

/// The `store` of an error that comes from the source of the credentials.
const SOURCE: &str = "credentials";

#[derive(Debug, thiserror::Error)]
#[error("they contain a character that no header can have")]
struct UnusableCredentials;

#[derive(Debug)]
pub(super) struct CheckedCredentials(pub(super) AwsCredentialProvider);

#[async_trait]
impl CredentialProvider for CheckedCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>, Error> {
        let fetched = self.0.get_credential().await.map_err(of_source)?;
        Ok(Arc::new(AwsCredential {
            key_id: word(&fetched.key_id)?,
            secret_key: word(&fetched.secret_key)?,
            token: fetched.token.as_deref().map(word).transpose()?,
        }))
    }
}

/// A service that reads its answer from a file may pass the line end on.
fn word(text: &str) -> Result<String, Error> {
    let word = text.trim_ascii();
    if word.contains(char::is_control) {
        return Err(of_source(UnusableCredentials));
    }
    Ok(word.to_owned())
}

fn of_source(cause: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: SOURCE, source: Box::new(cause) }
}

/// Whether a request has failed before it was sent to the store, for lack of credentials.
pub(super) fn is_of_credentials(error: &Error) -> bool {
    matches!(error, Error::Generic { store: SOURCE, .. })
}
