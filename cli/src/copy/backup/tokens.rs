//! The access tokens and S3 keys in a backup.
//!
//! A restore takes them from the newest backup that has them, whichever backup it takes the keys from. An older one would bring back
//! tokens that have been revoked since.

use std::collections::BTreeMap;

use kvorum_client::{Client, OperationError};
use kvorum_protocol::TokenId;
use kvorum_protocol::codec::{Wire, Writer};
use kvorum_protocol::message::{ExportedToken, ListedToken};
use serde::Serialize;

use crate::admin::auth::warn_of_missed;
use crate::connect::explain;
use crate::copy::backup::chain::Manifest;
use crate::copy::backup::repository::Repository;
use crate::copy::planted::Planted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// The content of a backup's file of tokens.
pub(super) async fn export(client: &Client) -> Outcome<Vec<u8>> {
    let exported = client.export_tokens().await;
    let exported = exported.map_err(|error| failed(client, "back up the tokens", &error))?;
    let mut content = Vec::new();
    for token in &exported.answer.tokens {
        token.write(&mut Writer::new(&mut content));
    }
    Ok(content)
}

fn failed(client: &Client, doing: &str, error: &OperationError) -> Failure {
    explain::operation(doing, error, &client.topology())
}

/// The tokens of one backup.
pub(super) struct SavedTokens {
    backup: u64,
    /// They have all revocations from before this time.
    began_ms: u64,
    tokens: Vec<ExportedToken>,
}

/// What a restore has done with the tokens, as `--json` prints it.
#[derive(Default, Serialize)]
pub(super) struct RestoredTokens {
    /// The backup that they are from.
    backup: u64,
    /// The ids of its tokens that the cluster now accepts.
    valid: Vec<String>,
    created: u64,
    /// The cluster accepted them before the restore, but the backup has their revocation.
    revoked: u64,
}

impl SavedTokens {
    /// Reads the newest tokens of the repository. Damage in a backup after the `restored` one only causes a warning, because the user may
    /// have chosen an older backup for that reason.
    pub(super) async fn newest(
        repository: &Repository,
        restored: u64,
        output: Output,
    ) -> Outcome<SavedTokens> {
        for number in repository.existing().await?.into_iter().rev() {
            match SavedTokens::read(repository, number).await {
                Ok(Some(saved)) => return Ok(saved),
                Ok(None) => {}
                Err(failure) if Repository::is_damaged(&failure) && number > restored => {
                    output.warn(&format!(
                        "{}. Its revocations of tokens are unknown.",
                        failure.message()
                    ));
                }
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::new(ExitCode::NotFound, format!("no backup of {} has tokens", repository.name))
            .advise("Only kv backup create --with-tokens saves them. Restore without --with-tokens, and create them again."))
    }

    async fn read(repository: &Repository, backup: u64) -> Outcome<Option<SavedTokens>> {
        let Manifest { tokens, began_ms, .. } = Manifest::read(repository, backup).await?;
        let Some(file) = tokens else { return Ok(None) };
        Ok(Some(SavedTokens { backup, began_ms, tokens: file.entries(repository).await?.into() }))
    }

    /// Fails unless this client may change the cluster's tokens.
    pub(super) async fn check_rights(client: &Client) -> Outcome<()> {
        present(client).await.map(drop)
    }

    /// Applies the revocations, and creates the other tokens. A token that the cluster has revoked stays revoked, and tokens that only the
    /// cluster has stay as they are.
    pub(super) async fn restore(&self, client: &Client, output: Output) -> Outcome<RestoredTokens> {
        let present = present(client).await?;
        let now_ms = client.time_ms();
        let mut restored = RestoredTokens { backup: self.backup, ..RestoredTokens::default() };
        let mut valid = Vec::new();
        let mut first_failure = None;
        let step = Step::begin(output, "Restoring tokens", self.tokens.len() as u64);
        for token in &self.tokens {
            let held = present.get(&token.id);
            let has_expired = token.terms.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
            let revoked_at_ms =
                token.revoked_at_ms.filter(|_| !Planted::RevocationsIgnored.is_armed());
            let result = match (held, revoked_at_ms) {
                (Some(ListedToken { revoked_at_ms: Some(_), .. }), _) | (None, Some(_)) => Ok(()),
                (Some(_), Some(at_ms)) => {
                    revoke(client, token, at_ms, output).await.map(|()| restored.revoked += 1)
                }
                (_, None) if has_expired => Ok(()),
                (_, None) => create(client, token).await.map(|()| {
                    restored.created += u64::from(held.is_none());
                    valid.push(token);
                }),
            };
            match result {
                Err(failure)
                    if matches!(failure.code(), ExitCode::Unavailable | ExitCode::Unknown) =>
                {
                    return Err(failure);
                }
                // One refused token must not keep the other applications out.
                Err(failure) => {
                    output.warn(failure.message());
                    first_failure.get_or_insert(failure);
                }
                Ok(()) => {}
            }
            step.advance(1);
        }
        step.end(&format!("{} created, {} revoked", restored.created, restored.revoked));
        self.list(&valid, output);
        restored.valid = valid.iter().map(|token| token.id.to_string()).collect();
        first_failure.map_or(Ok(restored), Err)
    }

    fn list(&self, valid: &[&ExportedToken], output: Output) {
        if valid.is_empty() {
            return;
        }
        let names = valid.iter().map(|token| format!("{} ({})", token.terms.name, token.id));
        output.warn(&format!(
            "these tokens of backup {} are valid: {}. Repeat any revocation since {} UTC with kv auth revoke.",
            self.backup,
            Vec::from_iter(names).join(", "),
            units::date(self.began_ms)
        ));
    }
}

async fn present(client: &Client) -> Outcome<BTreeMap<TokenId, ListedToken>> {
    let listed = client.list_tokens().await;
    let listed = listed.map_err(|error| failed(client, "restore the tokens", &error))?;
    Ok(listed.answer.tokens.into_iter().map(|token| (token.id, token)).collect())
}

async fn create(client: &Client, token: &ExportedToken) -> Outcome<()> {
    let created = client.create_scoped_token(token.id, token.terms.clone(), token.scope.clone());
    let doing = format!("restore token {} ({})", token.terms.name, token.id);
    created.await.map(drop).map_err(|error| failed(client, &doing, &error))
}

async fn revoke(client: &Client, token: &ExportedToken, at_ms: u64, output: Output) -> Outcome<()> {
    let doing = format!("revoke token {} ({})", token.terms.name, token.id);
    let revoked = client.revoke_token_and_confirm(token.id, at_ms).await;
    let (_, missed) = revoked.map_err(|error| failed(client, &doing, &error))?;
    warn_of_missed(client, &missed, token.id, output);
    Ok(())
}
