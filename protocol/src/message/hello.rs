//! The handshake: the first frame that each side sends.
//!
//! The client names the protocol versions that it speaks and the features that it wants. The node picks the highest common version and
//! the common features; both hold for the whole connection.
//!
//! The greeting also authenticates the client:
//! - With a token in [`Hello::auth`], the token alone decides, whatever certificate was shown. Its rights are checked at every request,
//!   so revoking it takes effect on open connections.
//! - Without a token, the client certificate of the TLS handshake decides. It is the operator's and allows everything.
//! - With neither, the greeting is refused as [`Unauthenticated`](RequestError::Unauthenticated). The exception is the plaintext port
//!   that a development cluster opens on 127.0.0.1, where a client without a token may do everything.
//!
//! A hello is at most [`limits::HELLO_BYTES`](crate::limits::HELLO_BYTES) long.

use std::ops::{BitAnd, BitOr};

use kvorum_ring::NodeId;

use super::error::RequestError;
use crate::access::{AccessToken, ShownToken};

/// The protocol version that this crate speaks. Appended fields and new tags need no new one.
pub const PROTOCOL_VERSION: u16 = 1;

/// A set of optional features, one bit each. Negotiation removes unknown bits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Features(pub u64);

impl Features {
    /// No optional feature.
    pub const NONE: Features = Features(0);

    /// The client supports large values. Without this, a get of one returns an error.
    pub const LARGE_VALUES: Features = Features(1);

    /// The node stores value metadata. An older node would drop it.
    pub const ABOUT: Features = Features(2);

    /// The node supports listings with a delimiter or a quorum. An older node would ignore both.
    pub const LISTINGS: Features = Features(4);

    /// The node supports layout changes. An older node would keep using the initial layout.
    pub const EPOCHS: Features = Features(8);

    /// The node places large values by zone and by the bucket's N, and reports their redundancy. An older node would move fragments back.
    pub const REDUNDANCY: Features = Features(16);

    /// The node treats a machine as a failure domain. An older node would count two copies on one machine towards a write quorum.
    pub const MACHINES: Features = Features(32);

    /// The node or client supports `consensus` buckets. An older client is told that their rule is `siblings`, and may only read them.
    pub const CONSENSUS: Features = Features(64);
    /// The node supports versioning, deleting buckets, and the scopes of tokens, on which the S3 gateway relies.
    pub const OBJECTS: Features = Features(128);
    /// The node supports digests and recently changed keys, on which watches, backups and mirrors rely.
    pub const WATCH: Features = Features(256);
    /// The node can keep buckets and tokens in the catalog. The client knows which lists need a majority, and that tokens are forgotten.
    pub const CATALOG: Features = Features(2048);
    /// The node can add a version beneath the newest one.
    pub const OLD_VERSIONS: Features = Features(4096);
    /// The node records and compares the placements of large values, and tells their holders when one is replaced.
    pub const PLACEMENTS: Features = Features(8192);
    /// The node can replace a CRDT state or a `lossy-lww` value with an exported one. An older node would merge them.
    pub const STATE_REPLACEMENT: Features = Features(16384);
    /// The node exports its tokens for a backup.
    pub const TOKEN_EXPORT: Features = Features(32768);
    /// The node enforces Object Lock, quotas and required encryption. The client knows their errors, and as a gateway evaluates policies.
    pub const PROTECT: Features = Features(65536);
    /// Between nodes only, and not among the [known](Features::KNOWN) ones: the node's settings say that its disks are encrypted.
    pub const ENCRYPTED_DISKS: Features = Features(131072);

    /// All features known to this release.
    pub const KNOWN: Features = Features(
        1 | 2 | 4 | 8 | 16 | 32 | 64 | 128 | 256 | 2048 | 4096 | 8192 | 16384 | 32768 | 65536,
    );

    /// Whether this set includes all features of `other`.
    pub fn contains(self, other: Features) -> bool {
        self & other == other
    }
}

impl BitAnd for Features {
    type Output = Features;

    fn bitand(self, other: Features) -> Features {
        Features(self.0 & other.0)
    }
}

impl BitOr for Features {
    type Output = Features;

    fn bitor(self, other: Features) -> Features {
        Features(self.0 | other.0)
    }
}

crate::wire_newtype!(Features);

crate::wire_struct! {
    /// A client's first frame.
    pub struct Hello {
        /// The lowest protocol version that the client speaks.
        pub protocol_min: u16,
        /// The highest protocol version that the client speaks.
        pub protocol_max: u16,
        /// The optional features that it would use.
        pub features: Features = Features::NONE,
        /// An access token: the bytes of its text, `kvorum_<id>_<secret>`. Empty without one.
        pub auth: ShownToken = ShownToken::NOTHING,
    }
}

crate::wire_struct! {
    /// A node's first frame.
    pub struct Welcome {
        /// The version that is spoken on this connection.
        pub protocol: u16,
        /// The features that may be used on it.
        pub features: Features,
        /// The responding node.
        pub node: NodeId,
        /// The cluster it belongs to.
        pub cluster_name: String,
        /// The members that the node knows; empty from an older release. An initial member forgets the later ones with its disk.
        pub members: Vec<NodeId> = Vec::new(),
    }
}

crate::wire_enum! {
    /// A connection's first frame; its request id is zero.
    pub enum Greeting {
        /// From the client.
        1 = Hello(hello: Hello),
        /// The node accepts.
        2 = Welcome(welcome: Welcome),
        /// The node does not accept and closes the connection.
        3 = Refused {
            /// The reason.
            error: RequestError,
        },
    }
}

impl Hello {
    /// A greeting for this crate's protocol version, without features or a token.
    pub fn current() -> Hello {
        Hello {
            protocol_min: PROTOCOL_VERSION,
            protocol_max: PROTOCOL_VERSION,
            features: Features::NONE,
            auth: ShownToken::NOTHING,
        }
    }

    /// Adds an access token.
    pub fn with_token(self, token: &AccessToken) -> Hello {
        Hello { auth: token.into(), ..self }
    }
}

/// The two sides share no protocol version: one of them has to be updated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("no common protocol version")]
pub struct NoCommonVersion;

/// Picks the highest common version and the common features. `ours` are the versions that this side supports.
///
/// # Errors
/// [`NoCommonVersion`] if the ranges do not overlap. Respond with [`RequestError::UnsupportedVersion`] and close the connection.
pub fn negotiate(
    hello: &Hello,
    ours: std::ops::RangeInclusive<u16>,
    features: Features,
) -> Result<(u16, Features), NoCommonVersion> {
    let lowest = hello.protocol_min.max(*ours.start());
    let highest = hello.protocol_max.min(*ours.end());
    if lowest > highest { Err(NoCommonVersion) } else { Ok((highest, hello.features & features)) }
}

#[cfg(test)]
mod tests {
    use super::{Features, Hello, NoCommonVersion, negotiate};

    fn hello(protocol_min: u16, protocol_max: u16) -> Hello {
        Hello { protocol_min, protocol_max, features: Features(0b110), ..Hello::current() }
    }

    #[test]
    fn the_highest_common_version_and_the_common_features_are_picked() {
        let pick = |min, max| negotiate(&hello(min, max), 2..=4, Features(0b011));
        assert_eq!(pick(1, 9), Ok((4, Features(0b010))));
        assert_eq!(pick(1, 3), Ok((3, Features(0b010))));
        assert_eq!(pick(4, 4), Ok((4, Features(0b010))));
        assert_eq!(pick(1, 1), Err(NoCommonVersion));
        assert_eq!(pick(5, 9), Err(NoCommonVersion));
        // An inverted range is empty.
        assert_eq!(pick(4, 2), Err(NoCommonVersion));
    }

    #[test]
    fn a_feature_counts_only_when_all_of_it_is_there() {
        assert!(Features(0b110).contains(Features(0b100)));
        assert!(!Features(0b110).contains(Features(0b101)));
        assert_eq!(Features(0b100) | Features(0b001), Features(0b101));
    }
}
