//! The individual attacks, each against one port of one test node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::AccessToken;
use kvorum_protocol::frame::{FrameDecoder, read_message};
use kvorum_protocol::limits::CLIENT_FRAME_BYTES;
use kvorum_protocol::message::{Greeting, RequestError, Response};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::time::{interval, timeout};

use crate::hostile::early::{Early, Impostors};
use crate::hostile::frames;
use crate::hostile::kinds::{KINDS, Kind};
use crate::hostile::replayed::Recording;
use crate::hostile::targets::{HOSTILE, PATIENCE, Port, Shown, Stream, Targets};
use crate::hostile::workload::{BUCKET, VICTIM};

/// How many bytes of a slow frame are sent, and the pause between them.
const SLOW_BYTES: usize = 40;
const SLOW_EVERY: Duration = Duration::from_millis(100);

/// A node closes a connection that has sent no greeting for five seconds. The rest is slack for a busy machine.
const UNGREETED: Duration = Duration::from_secs(300);

/// The attackers' shared resources.
pub(super) struct Arms {
    pub(super) targets: Arc<Targets>,
    pub(super) impostors: Arc<Impostors>,
    pub(super) recording: Recording,
    /// Tokens for the single-node cluster: one read-only, one revoked.
    pub(super) reads: AccessToken,
    pub(super) revoked: AccessToken,
}

pub(super) struct Attack {
    pub(super) arms: Arc<Arms>,
    pub(super) draws: StdRng,
    /// Requests that nodes refused or ignored.
    pub(super) refusals: u64,
}

/// The result of an attack. Most end with an error, because the node closes the connection.
pub(super) type Cut = io::Result<()>;

impl Attack {
    /// Runs an attack of this kind against a random port and node. The node may refuse, reset or close the connection.
    ///
    /// # Panics
    /// If the node executes a request.
    pub(super) async fn carry_out(&mut self, kind: usize) -> Cut {
        let described = &KINDS[kind];
        let port = described.ports[self.draws.random_range(0..described.ports.len())];
        let node = self.draws.random_range(0..self.arms.targets.count(port));
        match described.kind {
            Kind::Datagrams => self.datagrams(port, node).await,
            Kind::RawBytes => self.raw_bytes(port, node).await,
            Kind::LeftHandshakes => {
                self.arms.targets.open(port, node, Shown::Certificate).await.map(drop)
            }
            Kind::WrongVersions => {
                let hello = frames::hello_of_another_version(&mut self.draws);
                self.refused_greeting(port, node, Shown::Certificate, &hello).await
            }
            Kind::WrongTokens => self.wrong_tokens(port, node).await,
            Kind::WritesOfReaders => self.writes_of_readers(port, node).await,
            Kind::Nonsense if port == Port::Peers => self.nonsense_at_once(port, node).await,
            Kind::Nonsense => self.nonsense_after_the_greeting(port, node).await,
            Kind::WrongContexts => self.wrong_contexts(port, node).await,
            Kind::Silence => {
                let mut stream = self.arms.targets.tcp(port, node).await?;
                until_the_end(&mut stream, UNGREETED).await
            }
            Kind::SlowGreetings => self.slow_greeting(port, node).await,
            Kind::SlowFrames => self.slow_frame(port, node).await,
            Kind::HeavyFrames => self.heavy(port, node).await,
            Kind::UnreadAnswers => self.never_read(port, node).await,
            Kind::EarlyPuts => self.early(port).await,
            Kind::Replays => self.arms.recording.replay(&self.arms.targets).await,
        }
    }

    /// Sends random datagrams that start like a QUIC Initial packet.
    async fn datagrams(&mut self, port: Port, node: usize) -> Cut {
        let socket = UdpSocket::bind((HOSTILE, 0)).await?;
        for _ in 0..20 {
            let mut packet = vec![0; self.draws.random_range(1..1_400)];
            self.draws.fill(&mut packet[..]);
            // The long header of an initial packet of version 1.
            packet.splice(..packet.len().min(5), [0xc0, 0, 0, 0, 1]);
            socket.send_to(&packet, self.arms.targets.address(port, node)).await?;
        }
        Ok(())
    }

    /// Sends garbage over TCP, without a TLS handshake or a greeting.
    async fn raw_bytes(&mut self, port: Port, node: usize) -> Cut {
        let mut stream = self.arms.targets.tcp(port, node).await?;
        stream.write_all(&frames::nonsense(&mut self.draws)).await?;
        until_the_end(&mut stream, PATIENCE).await
    }

    /// Sends a greeting and asserts that the node refuses it.
    async fn refused_greeting(
        &mut self,
        port: Port,
        node: usize,
        shown: Shown,
        hello: &[u8],
    ) -> Cut {
        let mut stream = self.arms.targets.open(port, node, shown).await?;
        stream.write_all(hello).await?;
        let answer = Answers::of(stream).next().await?;
        let greeting = read_message::<Greeting>(answer).map(|(_, greeting)| greeting);
        assert!(matches!(greeting, Ok(Greeting::Refused { .. })), "{greeting:?}");
        self.refusals += 1;
        Ok(())
    }

    /// No credentials, a guessed token or a revoked one. A token takes precedence over a certificate.
    async fn wrong_tokens(&mut self, port: Port, node: usize) -> Cut {
        let shown = if self.draws.random() { Shown::Certificate } else { Shown::Nothing };
        let hello = match self.draws.random_range(0..3) {
            0 => frames::hello_with(&self.arms.revoked),
            1 if shown == Shown::Nothing => frames::hello(),
            _ => frames::hello_with(&frames::guessed_token(&mut self.draws)),
        };
        self.refused_greeting(port, node, shown, &hello).await
    }

    /// Sends a put with a read-only token, after a get has confirmed that the token is valid.
    async fn writes_of_readers(&mut self, port: Port, node: usize) -> Cut {
        let hello = frames::hello_with(&self.arms.reads);
        let mut answers = self.greeted(port, node, Shown::Nothing, &hello).await?;
        answers.stream.write_all(&frames::get(1, BUCKET, VICTIM)).await?;
        let Response::Get(_) = answers.response().await? else { return Ok(()) };
        answers.stream.write_all(&frames::latest(2, BUCKET, VICTIM)).await?;
        match answers.refused().await? {
            RequestError::Forbidden { .. } => self.refusals += 1,
            // Admission control runs before the rights check.
            RequestError::Overloaded { .. } => {}
            error => panic!("{error}"),
        }
        Ok(())
    }

    async fn nonsense_at_once(&mut self, port: Port, node: usize) -> Cut {
        let mut stream = self.arms.targets.open(port, node, Shown::Certificate).await?;
        stream.write_all(&frames::nonsense(&mut self.draws)).await?;
        until_the_end(&mut stream, PATIENCE).await
    }

    async fn nonsense_after_the_greeting(&mut self, port: Port, node: usize) -> Cut {
        let mut answers = self.welcomed(port, node).await?;
        for _ in 0..self.draws.random_range(1..5) {
            answers.stream.write_all(&frames::nonsense(&mut self.draws)).await?;
        }
        let _ = answers.stream.shutdown().await;
        loop {
            answers.refused().await?;
            self.refusals += 1;
        }
    }

    /// Sends a greeting slowly and omits its last byte. The node must close the connection.
    async fn slow_greeting(&mut self, port: Port, node: usize) -> Cut {
        let mut stream = self.arms.targets.open(port, node, Shown::Certificate).await?;
        let hello = frames::hello_with(&frames::guessed_token(&mut self.draws));
        let mut pace = interval(SLOW_EVERY);
        for byte in &hello[..hello.len() - 1] {
            pace.tick().await;
            stream.write_all(&[*byte]).await?;
        }
        let cut = until_the_end(&mut stream, UNGREETED).await;
        let is_borne = cut.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
        assert!(!is_borne, "a node waits for the end of a greeting for ever");
        cut
    }

    /// Sends part of a frame one byte at a time, then disconnects.
    async fn slow_frame(&mut self, port: Port, node: usize) -> Cut {
        let mut answers = self.welcomed(port, node).await?;
        let mut pace = interval(SLOW_EVERY);
        for byte in frames::get(1, BUCKET, VICTIM).into_iter().cycle().take(SLOW_BYTES) {
            pace.tick().await;
            answers.stream.write_all(&[byte]).await?;
        }
        Ok(())
    }

    /// Sends only part of a maximum-size frame. The node must bound the memory that such frames take.
    async fn heavy(&mut self, port: Port, node: usize) -> Cut {
        let mut answers = self.welcomed(port, node).await?;
        timeout(PATIENCE, answers.stream.write_all(&frames::heavy(&mut self.draws))).await??;
        until_the_end(&mut answers.stream, PATIENCE).await
    }

    /// Sends requests without reading the replies.
    async fn never_read(&mut self, port: Port, node: usize) -> Cut {
        let mut answers = self.welcomed(port, node).await?;
        let questions: Vec<u8> = (0..100).flat_map(|id| frames::get(id, BUCKET, VICTIM)).collect();
        for _ in 0..10 {
            timeout(PATIENCE, answers.stream.write_all(&questions)).await??;
        }
        Ok(())
    }

    /// Sends puts with another key's context, a forged context and an empty one.
    async fn wrong_contexts(&mut self, port: Port, node: usize) -> Cut {
        let mut answers = self.welcomed(port, node).await?;
        answers.stream.write_all(&frames::get(1, BUCKET, VICTIM)).await?;
        let Response::Get(held) = answers.response().await? else { return Ok(()) };
        let Some(context) = held.context else { return Ok(()) };
        let context = context.to_bytes();
        let mut forged = context.to_vec();
        let position = self.draws.random_range(0..forged.len());
        forged[position] ^= 1 << self.draws.random_range(0..8);
        for (key, context) in
            [(&b"another-key"[..], context), (VICTIM, forged.into()), (VICTIM, Bytes::new())]
        {
            answers.stream.write_all(&frames::put(2, BUCKET, key, context)).await?;
            let error = answers.refused().await?;
            self.refusals += u64::from(matches!(error, RequestError::BadContext { .. }));
        }
        Ok(())
    }

    /// Sends a put as early data (0-RTT).
    ///
    /// # Panics
    /// If the node accepts early data.
    async fn early(&mut self, port: Port) -> Cut {
        match self.arms.impostors.put_early(port).await? {
            Early::Taken => panic!("a node took early data"),
            Early::NotSent => Ok(()),
            Early::Refused => {
                self.refusals += 1;
                Ok(())
            }
        }
    }

    async fn welcomed(&self, port: Port, node: usize) -> io::Result<Answers> {
        self.greeted(port, node, Shown::Certificate, &frames::hello()).await
    }

    async fn greeted(
        &self,
        port: Port,
        node: usize,
        shown: Shown,
        hello: &[u8],
    ) -> io::Result<Answers> {
        let mut stream = self.arms.targets.open(port, node, shown).await?;
        stream.write_all(hello).await?;
        let mut answers = Answers::of(stream);
        match read_message::<Greeting>(answers.next().await?) {
            Ok((_, Greeting::Welcome(_))) => Ok(answers),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }
}

/// A stream, and a decoder for the node's replies.
struct Answers {
    stream: Box<dyn Stream>,
    decoder: FrameDecoder,
}

impl Answers {
    fn of(stream: Box<dyn Stream>) -> Answers {
        Answers { stream, decoder: FrameDecoder::new(CLIENT_FRAME_BYTES) }
    }

    async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            if let Some(frame) = self.decoder.next_frame().map_err(io::Error::other)? {
                return Ok(frame);
            }
            if timeout(PATIENCE, self.stream.read_buf(self.decoder.buffer())).await?? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    async fn response(&mut self) -> io::Result<Response> {
        let answer = read_message::<Response>(self.next().await?);
        Ok(answer.expect("a node's answers can be read").1)
    }

    /// The next reply, which must be an error that guarantees that nothing was applied.
    async fn refused(&mut self) -> io::Result<RequestError> {
        match self.response().await? {
            Response::Error { error } => {
                assert!(error.is_not_applied(), "{error}");
                let is_harmless = !matches!(error, RequestError::Stopping | RequestError::Damaged);
                assert!(is_harmless, "{error}");
                Ok(error)
            }
            other => panic!("carried out: {other:?}"),
        }
    }
}

/// Reads until the node closes the connection, or sends nothing for `patience`.
pub(super) async fn until_the_end(stream: &mut (impl Stream + ?Sized), patience: Duration) -> Cut {
    let mut some = [0; 1_024];
    while timeout(patience, stream.read(&mut some)).await?? > 0 {}
    Ok(())
}
