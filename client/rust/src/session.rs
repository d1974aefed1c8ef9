//! Sessions: read-your-writes and monotonic reads through any node.
//!
//! Without a session, a read may miss a recently acknowledged write if its coordinator is down and other owners lack it. A session is a
//! small token that each request carries and updates. It can be passed to another process, for example in a cookie.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kvorum_client::{Client, Config, Endpoint, SessionToken};
//!
//! let client = Client::connect(Config::new([Endpoint::loopback(7401)])).await?;
//! let carts = client.bucket("default")?;
//!
//! let mut session = SessionToken::default();
//! carts.put("cart/17", "milk").send_in(&mut session).await?;
//! let read = carts.get("cart/17").send_in(&mut session).await?;
//! assert!(read.is_found());
//!
//! let cookie = session.to_string();
//! let mut elsewhere: SessionToken = cookie.parse()?;
//! assert!(carts.get("cart/17").send_in(&mut elsewhere).await?.is_found());
//! # Ok(())
//! # }
//! ```
//!
//! If all nodes with the versions that the session has seen are down, a read fails with
//! [`SessionUnmet`](kvorum_protocol::RequestError::SessionUnmet) instead of returning stale data. A session sends one request at a time;
//! use a batch or several sessions for concurrency. Listings cannot be part of a session.

use kvorum_protocol::SessionToken;
use kvorum_protocol::message::{
    BatchGetDone, BatchPutDone, MergedDone, PutDone, Request, Response, UpdateDone,
};

use crate::bucket::{BatchGetRequest, BatchPutRequest, DeleteRequest, PutRequest};
use crate::call::{Ready, Reply};
use crate::error::OperationError;
use crate::merged::{ReadRequest, UpdateRequest};

impl<T> Ready<T> {
    pub(crate) async fn send_in(
        mut self,
        session: &mut SessionToken,
    ) -> Result<Reply<T>, OperationError> {
        let (token, request) = (session.clone(), Box::new(self.call.request));
        self.call.request = Request::InSession { session: token, request };
        let accept = |response| match response {
            Response::InSession { session, response } => Some((session, (self.accept)(*response)?)),
            _ => None,
        };
        let Reply { answer: (next, answer), node, attempts, operation } =
            self.client.shared.call(self.call, accept).await?;
        *session = next;
        Ok(Reply { answer, node, attempts, operation })
    }
}

impl PutRequest {
    /// Sends the request in a session and updates the token. On failure the token is unchanged.
    ///
    /// # Errors
    /// As for [`send`](PutRequest::send).
    pub async fn send_in(
        self,
        session: &mut SessionToken,
    ) -> Result<Reply<PutDone>, OperationError> {
        self.run(Some(session)).await
    }
}

/// Adds `send_in` to the request types that support sessions.
macro_rules! in_session {
    ($($request:ident: $done:ident),*) => {$(
        impl $request {
            /// Sends the request in a session and updates the token. On failure the token is unchanged.
            ///
            /// # Errors
            /// As for `send`. A read can also fail with [`SessionUnmet`](kvorum_protocol::RequestError::SessionUnmet).
            pub async fn send_in(
                self,
                session: &mut SessionToken,
            ) -> Result<Reply<$done>, OperationError> {
                self.ready()?.send_in(session).await
            }
        }
    )*};
}
in_session!(
    DeleteRequest: PutDone,
    BatchPutRequest: BatchPutDone,
    BatchGetRequest: BatchGetDone,
    UpdateRequest: UpdateDone,
    ReadRequest: MergedDone
);
