//! Checks and renews the credentials that a service hands out, and marks its failures as its own.
//!
//! The library puts credentials into headers, and does not name one that cannot be there. It reports a failed renewal like a failed request
//! to the store, and quotes the service's answer, which may contain a secret. And it uses credentials until this machine's clock says that
//! they are about to expire, whatever the store says.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};
use object_store::client::HttpError;
use object_store::{CredentialProvider, Error};
use tokio::time::timeout;

use crate::copy::backup::store_error::{
    causes, element_text, may_have_expired, root_cause, status_of,
};

/// The `store` of an error that comes from the source of the credentials.
const SOURCE: &str = "credentials";

/// How long a renewal may delay the requests, while there are earlier credentials.
const RENEWAL_PATIENCE: Duration = Duration::from_secs(5);

/// After a failed renewal, the service is not asked again for this long.
const RENEWAL_PAUSE: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
#[error("they contain a character that no header can have")]
struct UnusableCredentials;

/// The longest name of a role, or token of a metadata service. A much longer one does not fit into a URL.
pub(super) const WORD_BYTES: usize = 8_192;

/// The longest web identity token that Amazon accepts. It fits into a URL even if every byte is escaped.
const TOKEN_BYTES: usize = 20_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableToken {
    #[error("the token in {0} contains a line end")]
    LineEnd(String),
    #[error("{0} is too long for a token")]
    TooLong(String),
}

/// A file with the token that a credential service asks for.
#[derive(Debug)]
pub(super) enum TokenFile {
    /// The token is sent in a header.
    Container(String),
    /// The library puts the token into a URL.
    WebIdentity(String),
}

impl TokenFile {
    /// The library reports a file that cannot be read.
    pub(super) fn check(&self) -> Result<(), UnusableToken> {
        let (TokenFile::Container(file) | TokenFile::WebIdentity(file)) = self;
        let Ok(token) = std::fs::read_to_string(file) else { return Ok(()) };
        match self {
            TokenFile::Container(_) if token.contains(char::is_control) => {
                Err(UnusableToken::LineEnd(file.clone()))
            }
            TokenFile::WebIdentity(_) if token.len() > TOKEN_BYTES => {
                Err(UnusableToken::TooLong(file.clone()))
            }
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
pub(super) struct CheckedCredentials {
    /// Makes a source that has nothing cached.
    builder: AmazonS3Builder,
    /// The source reads this file again for each renewal. It does not say when one is due, so the file is checked before every request.
    token_file: Option<TokenFile>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    source: AwsCredentialProvider,
    /// What the source has last returned. A renewal begins minutes before that expires, so it is still used if the renewal fails.
    last: Option<Arc<AwsCredential>>,
    renewal_failed_at: Option<Instant>,
}

impl State {
    fn new(builder: &AmazonS3Builder) -> Result<State, Error> {
        let source = Arc::clone(builder.clone().build()?.credentials());
        Ok(State { source, last: None, renewal_failed_at: None })
    }
}

impl CheckedCredentials {
    pub(super) fn new(
        builder: AmazonS3Builder,
        token_file: Option<TokenFile>,
    ) -> Result<CheckedCredentials, Error> {
        let state = Arc::new(Mutex::new(State::new(&builder)?));
        Ok(CheckedCredentials { builder, token_file, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("it is not poisoned")
    }

    /// Forgets the credentials if this answer of the store may mean that they have expired. Returns whether to repeat the request.
    pub(super) fn discard_if_expired(&self, error: &Error) -> bool {
        let is_fixed = self.builder.get_config_value(&AmazonS3ConfigKey::SecretAccessKey).is_some();
        if is_fixed || is_of_credentials(error) || !may_have_expired(error) {
            return false;
        }
        let Ok(fresh) = State::new(&self.builder) else { return false };
        *self.state() = fresh;
        true
    }

    /// Asks the source. If the caller stops waiting, a late answer still serves the next requests.
    async fn fetch(&self) -> Result<Arc<AwsCredential>, Error> {
        let source = Arc::clone(&self.state().source);
        let state = Arc::clone(&self.state);
        let fetching = tokio::spawn(async move {
            let fetched = source.get_credential().await.map_err(of_source)?;
            let credentials = Arc::new(AwsCredential {
                key_id: word(&fetched.key_id)?,
                secret_key: word(&fetched.secret_key)?,
                token: fetched.token.as_deref().map(word).transpose()?,
            });
            state.lock().expect("it is not poisoned").last = Some(Arc::clone(&credentials));
            Ok(credentials)
        });
        fetching.await.map_err(of_source)?
    }

    fn last_during_pause(&self) -> Option<Arc<AwsCredential>> {
        let state = self.state();
        let is_paused = state.renewal_failed_at.is_some_and(|at| at.elapsed() < RENEWAL_PAUSE);
        state.last.clone().filter(|_| is_paused)
    }
}

#[async_trait]
impl CredentialProvider for CheckedCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>, Error> {
        if let Some(last) = self.last_during_pause() {
            return Ok(last);
        }
        if let Some(file) = &self.token_file {
            file.check().map_err(of_source)?;
        }
        let last = self.state().last.clone();
        let Some(last) = last else { return self.fetch().await };
        match timeout(RENEWAL_PATIENCE, self.fetch()).await {
            Ok(Ok(renewed)) => Ok(renewed),
            Ok(Err(_)) | Err(_) => {
                self.state().renewal_failed_at = Some(Instant::now());
                Ok(last)
            }
        }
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
    // Any other error may come from a parser, which quotes its input.
    let is_before_answer = |cause: &(dyn std::error::Error + 'static)| {
        cause.is::<HttpError>()
            || cause.is::<UnusableToken>()
            || cause.is::<UnusableCredentials>()
            || cause.to_string().starts_with("Failed to read")
    };
    match causes(error).any(is_before_answer) {
        true => root_cause(error),
        false => "the service's answer is not the expected one".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_error_is_not_quoted() {
        let quoted = "Invalid AssumeRoleWithWebIdentity response: unexpected text `a-secret`";
        let error = of_source(Error::Generic { store: "S3", source: quoted.into() });
        assert!(!cause_without_secrets(&error).contains("a-secret"));
        let own = of_source(UnusableToken::TooLong("token".to_owned()));
        assert_eq!(cause_without_secrets(&own), "token is too long for a token");
    }
}
