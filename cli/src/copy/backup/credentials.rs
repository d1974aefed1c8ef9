//! Checks the credentials that a service hands out, and marks its failures as its own.
//!
//! The library puts credentials into headers, and panics if they do not fit there. It also reports a failed renewal like a failed request
//! to the store, and quotes the service's answer, which may contain a secret.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, Error};

use crate::copy::backup::store_error::{causes, element_text, root_cause, status_of};

/// The `store` of an error that comes from the source of the credentials.
const SOURCE: &str = "credentials";

#[derive(Debug, thiserror::Error)]
#[error("they contain a character that no header can have")]
struct UnusableCredentials;

#[derive(Debug, thiserror::Error)]
#[error("the token in {0} contains a line end")]
pub(super) struct UnusableToken(String);

pub(super) fn check_token_file(file: &str) -> Result<(), UnusableToken> {
    match std::fs::read_to_string(file) {
        Ok(token) if token.contains(char::is_control) => Err(UnusableToken(file.to_owned())),
        _ => Ok(()),
    }
}

#[derive(Debug)]
pub(super) struct CheckedCredentials {
    pub(super) source: AwsCredentialProvider,
    /// The source reads this file again for each renewal. It does not say when one is due, so the file is checked before every request.
    pub(super) token_file: Option<String>,
}

#[async_trait]
impl CredentialProvider for CheckedCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>, Error> {
        if let Some(file) = &self.token_file {
            check_token_file(file).map_err(of_source)?;
        }
        let fetched = self.source.get_credential().await.map_err(of_source)?;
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

/// Why there are no credentials, without the text of the service's answer.
pub(super) fn cause_without_secrets(error: &Error) -> String {
    let text = error.to_string();
    if let Some(status) = status_of(error) {
        let is_word = |code: &&str| code.bytes().all(|byte| byte.is_ascii_alphabetic());
        let code = element_text(&text, "Code").filter(is_word).unwrap_or_default();
        return format!("the service has answered with status {status} {code}");
    }
    if causes(error).any(|cause| cause.is::<serde_json::Error>()) {
        return "the service's answer is not the expected JSON".to_owned();
    }
    root_cause(error)
}
