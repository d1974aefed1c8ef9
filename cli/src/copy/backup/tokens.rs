//! The access tokens and S3 keys in a backup.
//!
//! A restore takes them from the newest backup that has them, whichever backup it takes the keys from. An older one would bring back
//! tokens that have been revoked since.

use std::collections::BTreeMap;

use kvorum_client::{Client, OperationError};
use kvorum_protocol::codec::{Wire, Writer};
use kvorum_protocol::message::{ArgumentKind, ExportedToken, ListedToken, TokenTerms};
use kvorum_protocol::{ErrorClass, RequestError, TokenId};
use serde::Serialize;

use crate::admin::auth::warn_of_missed;
use crate::connect::explain;
use crate::copy::backup::chain::Manifest;
use crate::copy::backup::choice::Choice;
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
#[derive(Serialize)]
pub(super) struct RestoredTokens {
    /// The backup that they are from.
    backup: u64,
    /// The ids of its tokens that the cluster now accepts.
    valid: Vec<String>,
    created: usize,
    /// The cluster accepted them before the restore, but the backup has their revocation.
    revoked: usize,
}

/// Warns if only backups that a prune removes have tokens.
pub(super) async fn warn_if_last_are_pruned(
    repository: &Repository,
    pruned: &[u64],
    kept: &[u64],
    output: Output,
) {
    if repository.key().is_none() || pruned.is_empty() {
        return;
    }
    for number in pruned.iter().chain(kept).rev() {
        if Manifest::read(repository, *number).await.is_ok_and(|it| it.tokens.is_some()) {
            if pruned.contains(number) {
                output.warn(&format!("backup {number} is the last that has the tokens. Save them again with kv backup create --with-tokens."));
            }
            return;
        }
    }
}

impl SavedTokens {
    /// Reads the tokens of the `chosen` backup, or else the newest ones of the repository.
    pub(super) async fn find(
        repository: &Repository,
        chosen: Option<Choice>,
    ) -> Outcome<SavedTokens> {
        let (numbers, message) = match chosen {
            Some(choice) => {
                let number = choice.resolve(repository).await?;
                (vec![number], format!("backup {number} has no tokens"))
            }
            None => (
                repository.existing().await?,
                format!("no backup of {} has tokens", repository.name),
            ),
        };
        for number in numbers.into_iter().rev() {
            match SavedTokens::read(repository, number).await {
                Ok(None) => {}
                Ok(Some(saved)) => return Ok(saved),
                Err(failure) if Repository::is_damaged(&failure) => {
                    return Err(failure.advise_only("--tokens-from takes the tokens of an older backup, which lacks the later revocations."));
                }
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::new(ExitCode::NotFound, message)
            .advise("kv backup ls shows which backups have them. Only kv backup create --with-tokens saves them."))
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

    /// Creates the valid tokens, and revokes the others. A token that the cluster has revoked stays revoked, and tokens that only the
    /// cluster has stay as they are.
    pub(super) async fn restore(&self, client: &Client, output: Output) -> Outcome<RestoredTokens> {
        let present = present(client).await.map_err(interrupted)?;
        let now_ms = client.time_ms();
        let is_live = |token: &&ExportedToken| {
            token.terms.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms)
                && present.get(&token.id).is_none_or(|held| held.revoked_at_ms.is_none())
        };
        let (revoked, wanted): (Vec<_>, Vec<_>) =
            self.tokens.iter().filter(is_live).partition(|token| {
                token.revoked_at_ms.is_some() && !Planted::RevocationsIgnored.is_armed()
            });
        let step = Step::begin(output, "Restoring tokens", (revoked.len() + wanted.len()) as u64);
        let (accepted, unknown): (Vec<_>, Vec<_>) =
            revoked.into_iter().partition(|token| present.contains_key(&token.id));
        for token in &accepted {
            revoke(client, token, output).await.map_err(interrupted)?;
            step.advance(1);
        }
        let (mut valid, mut refusals) = (Vec::new(), Vec::new());
        for token in wanted {
            match create(client, token, token.terms.clone()).await.map_err(interrupted)? {
                None => valid.push(token),
                // One refused token must not keep the other applications out.
                Some(reason) => {
                    refusals.push(format!("{} ({}): {reason}", token.terms.name, token.id))
                }
            }
            step.advance(1);
        }
        // These come last, because many revocations make a cluster refuse old tokens.
        for token in unknown {
            record_revocation(client, token, output).await.map_err(interrupted)?;
            step.advance(1);
        }
        let restored = RestoredTokens {
            backup: self.backup,
            valid: valid.iter().map(|token| token.id.to_string()).collect(),
            created: valid.iter().filter(|token| !present.contains_key(&token.id)).count(),
            revoked: accepted.len(),
        };
        step.end(&format!("{} created, {} revoked", restored.created, restored.revoked));
        self.list(&valid, output);
        if refusals.is_empty() {
            return Ok(restored);
        }
        let count = units::plural(refusals.len() as u64, "token");
        Err(Failure::new(
            ExitCode::Unknown,
            format!("The restore is complete except for {count} that the cluster refuses."),
        )
        .advise_all(refusals)
        .advise("Replace them with kv auth create."))
    }

    fn list(&self, valid: &[&ExportedToken], output: Output) {
        if valid.is_empty() {
            return;
        }
        let names = valid.iter().map(|token| format!("{} ({})", token.terms.name, token.id));
        output.warn(&format!(
            "these tokens of backup {} are valid: {}. Repeat any revocation since {} UTC, and any that only a cut-off node knew then.",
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

fn interrupted(failure: Failure) -> Failure {
    let message = "The keys are restored, but not all tokens. Run it again with --existing keep.";
    Failure::new(ExitCode::Unknown, message).advise(failure.message()).advise_all(failure.advice())
}

/// Returns the reason if the cluster refuses this token for good.
async fn create(
    client: &Client,
    token: &ExportedToken,
    terms: TokenTerms,
) -> Outcome<Option<String>> {
    let Err(error) = client.create_scoped_token(token.id, terms, token.scope.clone()).await else {
        return Ok(None);
    };
    match error.refusal() {
        Some(RequestError::InvalidArgument { argument: ArgumentKind::TokenTime }) => {
            Ok(Some("it is older than revoked tokens that the cluster has forgotten, or its time is in the future".to_owned()))
        }
        Some(refusal) if refusal.class() == ErrorClass::Usage => Ok(Some(refusal.to_string())),
        _ => Err(failed(client, &format!("restore token {} ({})", token.terms.name, token.id), &error)),
    }
}

/// Makes the cluster remember a revoked token, so that the restore of an older repository does not bring it back. A cluster can revoke only
/// a token that it knows, so this first creates it as an expired one.
async fn record_revocation(client: &Client, token: &ExportedToken, output: Output) -> Outcome<()> {
    let expired = TokenTerms { expires_at_ms: Some(0), ..token.terms.clone() };
    match create(client, token, expired).await? {
        None => revoke(client, token, output).await,
        // The cluster would refuse the valid token too.
        Some(_) => Ok(()),
    }
}

async fn revoke(client: &Client, token: &ExportedToken, output: Output) -> Outcome<()> {
    let doing = format!("revoke token {} ({})", token.terms.name, token.id);
    let at_ms = token.revoked_at_ms.expect("the backup has its revocation");
    let revoked = client.revoke_token_and_confirm(token.id, at_ms).await;
    let (_, missed) = revoked.map_err(|error| failed(client, &doing, &error))?;
    warn_of_missed(client, &missed, token.id, output);
    Ok(())
}
