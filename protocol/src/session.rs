//! Session tokens, which provide read-your-writes and monotonic reads through any node.
//!
//! A token lists the versions that the session has seen and that an owner may lack, by key hash and dot. A version that is durable on all
//! owners needs no entry, so in a healthy cluster the list is empty.
//!
//! The token is opaque to clients. A client begins with an empty one and returns the one that it received last; only nodes change it.
//! It is not authenticated: a forged token harms only its own session, whose reads wait for versions that do not exist.
//!
//! A token lists at most [`limits::SESSION_VERSIONS`] versions. Before omitting a further version, the node ensures that enough owners hold
//! it for every strict read (one whose quorum counts only owners) to find it. All later reads of the session are strict.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use kvorum_ring::KeyHash;

use crate::codec::{self, DecodeError, Reader, Wire, Writer};
use crate::context::{read_hex, write_hex};
use crate::limits;
use crate::version::Dot;

const VERSION: u8 = 1;

/// A session's token, as clients hold it. The empty one begins a session. Written as hex digits.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct SessionToken(Bytes);

impl SessionToken {
    /// Wraps the bytes without validation. The node that receives the token checks it.
    pub fn from_bytes(bytes: impl Into<Bytes>) -> SessionToken {
        SessionToken(bytes.into())
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for SessionToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, formatter)
    }
}

impl fmt::Debug for SessionToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "SessionToken({self})")
    }
}

/// The text is not a session token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a session token")]
pub struct NotAToken;

impl FromStr for SessionToken {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<SessionToken, NotAToken> {
        let token = SessionToken::from_bytes(read_hex(text).ok_or(NotAToken)?);
        Session::open(&token).map_err(|_| NotAToken)?;
        Ok(token)
    }
}

impl Wire for SessionToken {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<SessionToken, DecodeError> {
        let bytes = reader.bytes()?;
        match bytes.len() > limits::SESSION_BYTES {
            true => Err(DecodeError::TooMany { limit: limits::SESSION_BYTES }),
            false => Ok(SessionToken(bytes)),
        }
    }
}

crate::wire_struct! {
    /// A version that a session has seen.
    #[derive(Copy)]
    pub struct Seen {
        /// The hash of its bucket and key.
        pub key: KeyHash,
        /// The version's dot.
        pub dot: Dot,
    }
}

crate::wire_struct! {
    /// The content of a token.
    #[derive(Default)]
    pub struct Session {
        strict: bool,
        seen: Vec<Seen>,
        /// Entries of `seen` reserved for other requests of the same batch.
        reserved: u8 = 0,
        /// The session has seen versions that are not listed because all owners hold them.
        settled: bool = false,
    }
}

impl Session {
    /// Reads a token.
    ///
    /// # Errors
    /// If the bytes cannot be decoded.
    pub fn open(token: &SessionToken) -> Result<Session, DecodeError> {
        let Some((version, content)) = token.0.split_first() else { return Ok(Session::default()) };
        if *version != VERSION {
            return Err(DecodeError::UnknownTag((*version).into()));
        }
        let session: Session = codec::decode(Bytes::copy_from_slice(content))?;
        match session.seen.len() > limits::SESSION_VERSIONS {
            true => Err(DecodeError::TooMany { limit: limits::SESSION_VERSIONS }),
            false => Ok(session),
        }
    }

    /// Encodes the session as a token.
    pub fn token(&self) -> SessionToken {
        if *self == Session::default() {
            return SessionToken::default();
        }
        let mut out = vec![VERSION];
        self.write(&mut Writer::new(&mut out));
        SessionToken(out.into())
    }

    /// Whether the version list has overflowed, so that all reads must be strict.
    pub fn is_strict(&self) -> bool {
        self.strict
    }

    /// Whether a read needs a response from an owner, because the session has seen versions that the token does not list.
    pub fn needs_owner(&self) -> bool {
        self.strict || self.settled
    }

    /// Notes that a version is not listed because all owners hold it.
    pub fn settle(&mut self) {
        self.settled = true;
    }

    /// The listed versions of a key.
    pub fn of(&self, key: KeyHash) -> impl Iterator<Item = Dot> + '_ {
        self.seen.iter().filter(move |seen| seen.key == key).map(|seen| seen.dot)
    }

    /// Whether this many more versions fit into the list.
    pub fn has_room(&self, versions: usize) -> bool {
        self.seen.len() + usize::from(self.reserved) + versions <= limits::SESSION_VERSIONS
    }

    /// Adds versions of a key. If the list is full, the session becomes strict instead. The caller must then have ensured that a strict
    /// read finds these versions.
    pub fn add(&mut self, key: KeyHash, dots: &[Dot]) {
        let mut fresh: Vec<Seen> = dots.iter().map(|dot| Seen { key, dot: *dot }).collect();
        fresh.retain(|seen| !self.seen.contains(seen));
        match self.has_room(fresh.len()) {
            true => self.seen.append(&mut fresh),
            false => self.strict = true,
        }
    }

    /// Removes versions of a key from the list.
    pub fn forget(&mut self, key: KeyHash, is_done: impl Fn(Dot) -> bool) {
        self.seen.retain(|seen| seen.key != key || !is_done(seen.dot));
    }

    /// A copy of the session for one item of a batch, limited to an equal share of the free list entries.
    pub fn share(&self, requests: usize) -> Session {
        let room = limits::SESSION_VERSIONS - self.seen.len();
        let own_share = room / requests.max(1);
        let reserved = room - own_share;
        Session { reserved: u8::try_from(reserved).unwrap_or(u8::MAX), ..self.clone() }
    }

    /// Applies the session changes made by a batch item for `key`. The item started with `given` and returned `made`.
    pub fn take_over(&mut self, key: KeyHash, given: &Session, made: &Session) {
        self.strict |= made.strict;
        self.settled |= made.settled;
        let lists = |session: &Session, dot: Dot| session.of(key).any(|listed| listed == dot);
        self.forget(key, |dot| lists(given, dot) && !lists(made, dot));
        let fresh: Vec<Dot> = made.of(key).collect();
        self.add(key, &fresh);
    }
}

#[cfg(test)]
mod tests {
    use kvorum_ring::KeyHash;

    use super::{Session, SessionToken};
    use crate::limits::{SESSION_BYTES, SESSION_VERSIONS};
    use crate::version::{Actor, Dot};

    const KEY: KeyHash = KeyHash(7);

    fn dots(actors: std::ops::Range<u64>) -> Vec<Dot> {
        actors.map(|actor| Dot::new(Actor(u64::MAX - actor), 1 << 62)).collect()
    }

    #[test]
    fn a_session_round_trips_and_an_empty_one_has_an_empty_token() {
        assert_eq!(Session::default().token(), SessionToken::default());
        assert_eq!(Session::open(&SessionToken::default()), Ok(Session::default()));
        let mut session = Session::default();
        session.add(KEY, &dots(0..SESSION_VERSIONS as u64));
        session.add(KeyHash(8), &dots(0..1));
        let token = session.token();
        assert!(token.as_bytes().len() <= SESSION_BYTES, "{}", token.as_bytes().len());
        assert_eq!(Session::open(&token), Ok(session.clone()));
        assert_eq!(token.to_string().parse(), Ok(token));
        assert!(session.is_strict() && session.of(KeyHash(8)).next().is_none());
        for wrong in ["zz", "0", "01", "02", "01ff"] {
            assert!(wrong.parse::<SessionToken>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn forgetting_versions_frees_room_but_a_strict_session_stays_strict() {
        let mut session = Session::default();
        session.add(KEY, &dots(0..40));
        assert!(session.is_strict() && session.of(KEY).next().is_none());
        session.add(KEY, &dots(0..30));
        session.add(KEY, &dots(0..30));
        assert!(session.has_room(2) && !session.has_room(3));
        session.forget(KEY, |dot| dot != dots(3..4)[0]);
        assert_eq!(session.of(KEY).collect::<Vec<_>>(), dots(3..4));
        assert!(session.has_room(31) && session.is_strict());
    }

    #[test]
    fn the_requests_of_a_batch_never_list_more_than_there_is_room_for() {
        for listed in [0, 1, 20, 32] {
            for requests in [1, 2, 5, 33, 1_024] {
                let mut given = Session::default();
                given.add(KEY, &dots(0..listed));
                let share = given.share(requests);
                let room = (0..=SESSION_VERSIONS).rev().find(|room| share.has_room(*room));
                let room = room.map_or(0, |room| room * requests);
                assert!(listed as usize + room <= SESSION_VERSIONS, "{listed} {requests}");
            }
        }
        let old = dots(0..2);
        let new = dots(5..6);
        let mut given = Session::default();
        given.add(KEY, &old);
        let mut made = given.share(2);
        made.forget(KEY, |dot| dot == old[0]);
        made.add(KEY, &new);
        let mut whole = given.clone();
        whole.take_over(KEY, &given, &made);
        whole.take_over(KEY, &given, &given.share(2));
        let mut left: Vec<Dot> = whole.of(KEY).collect();
        left.sort_unstable();
        assert!(left.contains(&old[1]) && left.contains(&new[0]));
    }
}
