//! Certificate revocation lists as cluster metadata: an operator gives a signed list to one node, and gossip spreads it.
//!
//! **Invariant:** no list is lost. A node overwrites only its own entries, and only with a list that covers the old one. Two nodes that
//! accept different lists at the same time therefore keep both.
//!
//! **Not here:** enforcement. `renewal` verifies the lists again and gives them to the listeners.

use bytes::Bytes;
use kvorum_gossip::facts::{FactKey, FactKind};
use kvorum_protocol::message::{ArgumentKind, RevocationLists};
use kvorum_protocol::{RequestError, Response};

use crate::identity::Revoked;
use crate::runtime::cluster::Cluster;
use crate::runtime::limits::REVOCATION_LIST_BYTES;
use crate::runtime::listener::ClientNumber;

impl Cluster {
    /// All lists in the metadata, in DER. Their signatures are not verified.
    pub(crate) fn revocation_lists(&self) -> Vec<Bytes> {
        self.facts.set().of_kind(FactKind::REVOCATION_LIST).map(|it| it.body.clone()).collect()
    }

    /// Stores a list, unless it is empty. Once that is durable, answers with the lists that were `enforced` when the request came.
    pub(crate) fn revoke_certificates(
        &mut self,
        (client, request_id): (ClientNumber, u64),
        list: Bytes,
        enforced: &Revoked,
    ) {
        if !list.is_empty() && self.store_list(list, enforced).is_none() {
            let error = RequestError::InvalidArgument { argument: ArgumentKind::RevocationList };
            return self.reply(client, request_id, Response::Error { error });
        }
        self.settle();
        let lists = enforced.lists().iter().map(|it| Bytes::copy_from_slice(it.der())).collect();
        let response = Response::RevocationLists(RevocationLists { lists });
        self.reply_when_saved(client, request_id, response);
    }

    /// `None` when no trusted authority has signed the list, or there is no room for it.
    fn store_list(&mut self, der: Bytes, trusted: &Revoked) -> Option<()> {
        let list = (der.len() <= REVOCATION_LIST_BYTES).then(|| trusted.verify(&der))??;
        let mut key = FactKey::revocation_list(self.me, &der);
        for fact in self.facts.set().of_kind(FactKind::REVOCATION_LIST) {
            let Some(held) = trusted.verify(&fact.body) else { continue };
            if held.covers(&list) {
                return Some(());
            }
            if fact.version.node == self.me && list.covers(&held) {
                key = fact.key.clone();
            }
        }
        tracing::info!("an operator has revoked a certificate");
        self.facts.write(key, der).map(drop)
    }
}
