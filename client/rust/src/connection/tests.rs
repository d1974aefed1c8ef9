//! Tests of a connection against a fake node.
#![allow(clippy::disallowed_methods)] // Deadlines are what is tested.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_protocol::frame::{FrameDecoder, read_message, write_message};
use kvorum_protocol::limits::CLIENT_FRAME_BYTES;
use kvorum_protocol::message::{
    Features, Greeting, Hello, Nothing, PROTOCOL_VERSION, Put, Request, RequestOptions, Response,
    Welcome,
};
use kvorum_protocol::{BucketName, Key, OperationId, Replaces};
use kvorum_ring::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::{Connection, Expected, NoAnswer, Pending, check};
use crate::endpoint::Transport;
use crate::error::ConnectError;
use crate::limits::{IN_FLIGHT, LARGE_FRAME_BYTES, SILENCE};
use crate::transport::Stream;

const BYTES: usize = 1 << 20;

/// What a slow link carries at a time.
const STEP_BYTES: usize = 16 << 10;

/// Longer than `SILENCE`.
const PATIENCE: Duration = Duration::from_millis(400);

fn request() -> Request {
    Request::Topology(Nothing {})
}

fn answer(id: u64) -> Vec<u8> {
    frame(id, &Response::Done(Nothing {}))
}

fn frame<M: kvorum_protocol::codec::Tagged>(id: u64, message: &M) -> Vec<u8> {
    let mut frame = Vec::new();
    write_message(&mut frame, CLIENT_FRAME_BYTES, id, message).expect("fits");
    frame
}

pub(crate) struct Node<S> {
    stream: S,
    decoder: FrameDecoder,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Node<S> {
    pub(crate) async fn greet(stream: S) -> Node<S> {
        let mut node = Node { stream, decoder: FrameDecoder::new(CLIENT_FRAME_BYTES) };
        let (id, _) = read_message::<Greeting>(node.next().await).expect("a greeting");
        let (protocol, features, node_id) = (PROTOCOL_VERSION, Features::NONE, NodeId(1));
        let cluster_name = "test".to_owned();
        let welcome =
            Welcome { protocol, features, node: node_id, cluster_name, members: Vec::new() };
        node.say(&frame(id, &Greeting::Welcome(welcome))).await;
        node
    }

    async fn next(&mut self) -> bytes::Bytes {
        loop {
            if let Some(body) = self.decoder.next_frame().expect("a possible frame") {
                return body;
            }
            let read = self.stream.read_buf(self.decoder.buffer()).await.expect("it is open");
            assert!(read > 0, "the client has gone");
        }
    }

    /// The id of the next request.
    async fn asked(&mut self) -> u64 {
        read_message::<Request>(self.next().await).expect("a request").0
    }

    async fn say(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.expect("the client listens");
    }
}

async fn open(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Arc<Connection> {
    let (reader, writer) = tokio::io::split(stream);
    let stream = Stream { reader: Box::new(reader), writer: Box::new(writer) };
    let (hello, expected) = (Hello::current(), Expected::default());
    let opened = Connection::open(stream, Transport::Plain, hello, &expected, IN_FLIGHT).await;
    Arc::new(opened.expect("a greeting"))
}

async fn pair() -> (Arc<Connection>, Node<tokio::io::DuplexStream>) {
    let (here, there) = duplex(BYTES);
    tokio::join!(open(here), Node::greet(there))
}

#[tokio::test]
async fn a_connection_on_which_anything_came_since_the_request_is_not_silent() {
    let (connection, mut node) = pair().await;
    let ask = request();
    let asking = connection.ask(&ask, PATIENCE);
    let speaking = async {
        let id = node.asked().await;
        // Send a partial response, as for a large value on a slow network.
        node.say(&answer(id)[..2]).await;
        id
    };
    let (outcome, id) = tokio::join!(asking, speaking);
    assert_eq!(outcome, Err(NoAnswer::TimedOut));
    let asking = connection.ask(&ask, PATIENCE);
    let speaking = async {
        // Send the rest of the late response, then the response to the current request.
        node.say(&answer(id)[2..]).await;
        let id = node.asked().await;
        node.say(&answer(id)).await;
    };
    let (outcome, ()) = tokio::join!(asking, speaking);
    assert_eq!(outcome, Ok(Response::Done(Nothing {})), "the late answer did no harm");
    assert_eq!(connection.ask(&ask, PATIENCE).await, Err(NoAnswer::Silent));
}

/// Lets the connection's tasks run, and then advances the paused clock.
async fn advance_clock(by: Duration) {
    tokio::task::yield_now().await;
    tokio::time::advance(by).await;
}

fn put_of(bytes: usize) -> Request {
    let bucket = BucketName::from_bytes("default".into()).expect("a name");
    let key = Key::new("k").expect("a key");
    let options = RequestOptions::new(OperationId(1));
    Request::Put(Put::new(bucket, key, vec![0; bytes].into(), Replaces::Latest, options))
}

#[tokio::test(start_paused = true)]
async fn a_request_on_a_slow_link_is_moving_until_the_node_stops_reading() {
    let (here, there) = duplex(STEP_BYTES);
    let (connection, mut node) = tokio::join!(open(here), Node::greet(there));
    let put = put_of(BYTES);
    let reading = async {
        for _ in 0..10 {
            advance_clock(PATIENCE / 2).await;
            node.stream.read_exact(&mut [0; STEP_BYTES]).await.expect("it is open");
        }
    };
    let (outcome, ()) = tokio::join!(connection.ask(&put, 5 * PATIENCE), reading);
    assert_eq!(outcome, Err(NoAnswer::TimedOut));
    assert!(connection.is_moving(SILENCE));
    assert_eq!(connection.ask(&request(), 3 * PATIENCE).await, Err(NoAnswer::Silent));
}

#[tokio::test(start_paused = true)]
async fn an_attempt_is_extended_only_while_it_is_moving() {
    let (here, there) = duplex(STEP_BYTES);
    let (connection, mut node) = tokio::join!(open(here), Node::greet(there));
    let (put, longest) = (put_of(BYTES), Duration::from_secs(60));
    let answering = async {
        for _ in 0..10 {
            advance_clock(PATIENCE / 2).await;
            node.stream.read_buf(node.decoder.buffer()).await.expect("it is open");
        }
        let id = node.asked().await;
        node.say(&answer(id)).await;
    };
    let (outcome, ()) =
        tokio::join!(connection.ask_while_moving(&put, PATIENCE, longest), answering);
    assert_eq!(outcome, Ok(Response::Done(Nothing {})));
    let begun = tokio::time::Instant::now();
    assert_eq!(connection.ask_while_moving(&put, PATIENCE, longest).await, Err(NoAnswer::Silent));
    assert!(begun.elapsed() < 5 * PATIENCE);
}

#[tokio::test(start_paused = true)]
async fn requests_that_only_fill_the_buffer_do_not_hide_a_silent_node() {
    let (connection, _node) = pair().await;
    let put = put_of(LARGE_FRAME_BYTES);
    let later = async {
        advance_clock(PATIENCE - SILENCE / 2).await;
        connection.ask(&put, PATIENCE).await
    };
    let outcomes = tokio::join!(connection.ask(&put, PATIENCE), later);
    assert_eq!(outcomes, (Err(NoAnswer::Silent), Err(NoAnswer::Silent)));
}

#[tokio::test(start_paused = true)]
async fn a_large_response_is_moving_while_its_parts_arrive() {
    let (connection, mut node) = pair().await;
    node.say(&(BYTES as u32).to_be_bytes()).await;
    for _ in 0..10 {
        advance_clock(PATIENCE / 2).await;
        node.say(&[0; STEP_BYTES]).await;
    }
    advance_clock(PATIENCE).await;
    assert!(connection.is_moving(SILENCE));
    advance_clock(2 * PATIENCE).await;
    assert!(!connection.is_moving(SILENCE));
}

#[tokio::test]
async fn a_request_sent_just_before_its_deadline_does_not_report_silence() {
    let (connection, _node) = pair().await;
    let mut first = JoinSet::new();
    for _ in 0..IN_FLIGHT {
        let connection = Arc::clone(&connection);
        first.spawn(async move { connection.ask(&request(), PATIENCE).await });
    }
    while connection.places.available_permits() > 0 {
        tokio::task::yield_now().await;
    }
    let waited = connection.ask(&request(), PATIENCE + SILENCE / 2).await;
    assert_eq!(waited, Err(NoAnswer::TimedOut), "it listened for {:?} only", SILENCE / 2);
    while let Some(outcome) = first.join_next().await {
        assert_eq!(outcome.expect("no panic"), Err(NoAnswer::Silent));
    }
}

#[tokio::test]
async fn a_response_left_unread_by_cpu_starvation_is_accepted() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address");
    let (mut outside, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
    // As over QUIC, answers pass through another task before they are read.
    let (here, mut inside) = duplex(BYTES);
    let passing = tokio::spawn(async move {
        let outside = outside.as_mut().expect("connects");
        let _ = copy_bidirectional(&mut inside, outside).await;
    });
    let (connection, mut node) =
        tokio::join!(open(here), Node::greet(accepted.expect("accepts").0));
    let ask = request();
    let asking = connection.ask(&ask, PATIENCE);
    let answering = async {
        let id = node.asked().await;
        node.say(&answer(id)).await;
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE * 2 {
            std::hint::spin_loop();
        }
    };
    let (outcome, ()) = tokio::join!(asking, answering);
    assert_eq!(outcome, Ok(Response::Done(Nothing {})));
    passing.abort();
}

fn welcome(protocol: u16) -> Greeting {
    let (node, cluster_name) = (NodeId(7), "prod".to_owned());
    Greeting::Welcome(Welcome {
        protocol,
        features: Features::NONE,
        node,
        cluster_name,
        members: Vec::new(),
    })
}

#[test]
fn only_the_expected_node_of_the_expected_cluster_is_talked_to() {
    let expected =
        |node, cluster: &str| Expected { node: Some(node), cluster: Some(cluster.into()) };
    assert!(check(welcome(1), &Expected::default()).is_ok());
    assert!(check(welcome(1), &expected(NodeId(7), "prod")).is_ok());
    let error = check(welcome(1), &expected(NodeId(8), "prod")).expect_err("another node");
    assert!(matches!(error, ConnectError::WrongNode(NodeId(7))));
    let error = check(welcome(1), &expected(NodeId(7), "test")).expect_err("another cluster");
    assert!(matches!(error, ConnectError::WrongCluster(_)));
    assert!(matches!(check(welcome(2), &Expected::default()), Err(ConnectError::Refused(_))));
}

#[tokio::test]
async fn answers_find_their_requests_in_any_order() {
    let pending = Arc::new(Pending::default());
    let [mut first, mut second] =
        [pending.register(), pending.register()].map(|slot| slot.expect("a slot"));
    let answer = Response::Done(Nothing {});
    pending.fill(second.id(), answer.clone());
    pending.fill(99, answer.clone());
    assert_eq!(second.answer().await, Some(answer));
    pending.close();
    assert_eq!(first.answer().await, None);
    assert!(pending.register().is_none());
}

#[tokio::test]
async fn a_request_that_gives_up_leaves_nothing_behind() {
    let pending = Arc::new(Pending::default());
    let slot = pending.register().expect("a slot");
    let id = slot.id();
    drop(slot);
    assert!(pending.table().slots.is_empty());
    pending.fill(id, Response::Done(Nothing {}));
}
