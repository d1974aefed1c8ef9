//! The S3 gateway of `kv dev --s3`, with a key that allows everything.

use kvorum_client::Client;
use kvorum_protocol::access::S3Role;
use kvorum_protocol::{Grant, Rights};
use kvorum_s3::{SPARE_PIECES, Server};
use serde_json::{Value, json};

use crate::admin::auth::{self, AnyGrant};
use crate::admin::s3::{self, S3Arguments};
use crate::connect::explain;
use crate::lab::local::LocalCluster;
use crate::terminal::failure::{Failure, Outcome};

const KEY_NAME: &str = "dev";

pub(super) struct Gateway {
    pub(super) server: Server,
    access_key: String,
    secret_key: String,
}

impl Gateway {
    /// Starts the gateway. A cluster in `--dir` keeps its key between runs.
    pub(super) async fn start(
        cluster: &LocalCluster,
        nodes: &[usize],
        port: u16,
    ) -> Outcome<Gateway> {
        let client =
            Client::connect(cluster.client_config(nodes, None)?.spare_pieces(SPARE_PIECES)).await;
        let client = client
            .map_err(|error| Failure::unavailable(format!("cannot start the gateway: {error}")))?;
        let failed = |error| explain::operation("create the S3 key", &error, &client.topology());
        let mut tokens = client.gateway_tokens().await.map_err(failed)?.answer.tokens.into_iter();
        let (id, scope) = match tokens
            .find(|it| it.name.as_str() == KEY_NAME && it.revoked_at_ms.is_none())
        {
            Some(known) => (known.id, known.scope),
            None => {
                let all = vec![AnyGrant::Bucket(Grant { bucket: None, rights: Rights::ALL })];
                let (token, terms, scope) =
                    auth::draw(KEY_NAME.parse().expect("a name"), all, Some(auth::draw_s3_key()));
                client
                    .create_scoped_token(token.id(), terms, scope.clone())
                    .await
                    .map_err(failed)?;
                (token.id(), scope)
            }
        };
        let Some(S3Role::Key { secret: Some(secret) }) = scope.s3 else {
            return Err(Failure::usage(format!(
                "the token {KEY_NAME} is not an S3 key: revoke it"
            )));
        };
        Ok(Gateway {
            server: S3Arguments::at(port).start(&client).await?,
            access_key: id.to_string(),
            secret_key: secret.reveal(),
        })
    }

    pub(super) fn json(&self) -> Value {
        json!({ "endpoint": s3::endpoint(&self.server), "access_key": self.access_key, "secret_key": self.secret_key })
    }

    /// The commands to paste into another shell.
    pub(super) fn commands(&self) -> String {
        let (Gateway { server, access_key, secret_key }, region) =
            (self, &self.server.options().region);
        format!(
            "\nS3:\n  export AWS_ENDPOINT_URL={} AWS_DEFAULT_REGION={region}\n  \
             export AWS_ACCESS_KEY_ID={access_key} AWS_SECRET_ACCESS_KEY={secret_key}\n  \
             aws s3 mb s3://photos && echo hello | aws s3 cp - s3://photos/greeting",
            s3::endpoint(server)
        )
    }
}
