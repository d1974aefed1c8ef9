//! One key of the bucket `default`, which a node serves without a catalog. Its puts wait for all owners, and its gets for one.
//!
//! A node that has lost its directory must therefore not answer a get before it knows of its loss. These clients wait until a node serves.
//! The other clients of a catalog run do not, because their requests are safe with any view.

use kvorum_node::catalog::DEFAULT_BUCKET;
use kvorum_protocol::message::{Get, Put, RequestOptions};
use kvorum_protocol::{Key, OperationId, Replaces, Request, Response};

use super::{Asked, CatalogRun, OpenRequest};
use crate::violation::{Property, Violation};

/// The replication factor of the bucket.
const COPIES: u8 = 3;

impl CatalogRun<'_> {
    pub(super) fn ask_default_bucket(&mut self, node: u16, is_put: bool) {
        let has_catalog = self.view_of(node).is_some_and(|view| view.catalog.is_some());
        if !self.serves(node) || is_put && !has_catalog {
            return;
        }
        let bucket = DEFAULT_BUCKET.parse().expect("the name is valid");
        let key = Key::new(b"k".to_vec()).expect("the key is short");
        let operation = OperationId(u128::from(self.next_request + 1) << 64);
        let options = RequestOptions { sloppy: false, ..RequestOptions::new(operation) };
        let request = if is_put {
            let options = RequestOptions { w: Some(COPIES), ..options };
            Request::Put(Put::new(bucket, key, "value".into(), Replaces::Latest, options))
        } else {
            Request::Get(Get::new(bucket, key, RequestOptions { r: Some(1), ..options }))
        };
        self.ask(node, request, Asked::DefaultBucket);
    }

    pub(super) fn receive_for_default_bucket(
        &mut self,
        open: &OpenRequest,
        response: Option<&Response>,
    ) -> Result<(), Violation> {
        let is_written = self.default_written_ns.is_some_and(|at_ns| at_ns < open.began_ns);
        match response.map(Response::bare) {
            Some(Response::Put(_)) => {
                self.default_written_ns.get_or_insert(self.schedule.now_ns());
                Ok(())
            }
            Some(Response::Get(done)) if is_written => Property::P1
                .check(!done.values.is_empty(), || {
                    "a get misses a value that all owners have acknowledged".to_owned()
                }),
            _ => Ok(()),
        }
    }
}
