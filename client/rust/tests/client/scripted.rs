//! Fake nodes with real sockets and frames, whose responses are scripted by the test.
//!
//! A scripted node serves the topology of its cluster. It records every other request and handles it with the next reaction in its script,
//! or normally once the script is empty. The nodes of [`Cluster::storing`] share a [`Model`] of the stored data.

pub(crate) mod model;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kvorum_client::{Client, Config, Endpoint};
use kvorum_protocol::frame::{FrameDecoder, read_message, write_message};
use kvorum_protocol::limits::CLIENT_FRAME_BYTES;
use kvorum_protocol::message::LayoutHash;
use kvorum_protocol::message::{
    BatchGetDone, BatchPutDone, Bucket, BucketSettings, Buckets, Features, GetDone, GetOutcome,
    GetValue, Greeting, LayoutLabel, PutDone, PutOutcome, Request, RequestError, Response,
    TopologyDone, TopologyNode, Welcome,
};
use kvorum_protocol::{Actor, Dot, Key, MergeRule};
use kvorum_ring::{ClassId, Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use model::Model;

/// What a scripted node does with a request.
#[derive(Debug, Clone)]
pub(crate) enum Reaction {
    /// Respond like a healthy node.
    Usual,
    /// Respond with this error.
    Fail(RequestError),
    /// Respond to a batch of puts with these errors, and with a success where there is none.
    Items(Vec<Option<RequestError>>),
    /// Respond to a batch of gets with this error for every key.
    FailKeys(RequestError),
    /// Wait for the notification, then respond with the error, or normally without one.
    Await(Arc<Notify>, Option<RequestError>),
    /// Never respond.
    Hang,
    /// The request is carried out, and the connection ends without an answer.
    Hangup,
    /// Hold the response until this many more requests have arrived, then send all responses in reverse order.
    Gather(usize),
}

/// A fake node, with its script and the requests that it has received.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) address: SocketAddr,
    script: Mutex<VecDeque<Reaction>>,
    asked: Mutex<Vec<Request>>,
    /// Connections so far.
    connections: AtomicUsize,
    /// The connection, numbered from 1, that carried the last recorded request.
    last_on: AtomicUsize,
    /// The number of topology requests to ignore.
    mute: AtomicUsize,
    /// Whether it imitates an old release without optional features.
    pub(crate) is_old: AtomicBool,
    /// Connections that the client has ended.
    ended: AtomicUsize,
    /// The topology that it reports after a change.
    changed: Mutex<Option<Arc<Shape>>>,
    serving: Mutex<Option<JoinHandle<()>>>,
}

/// The cluster configuration shared by all nodes.
#[derive(Debug)]
pub(crate) struct Shape {
    /// The node that tells it reaches no other.
    pub(crate) is_cut_off: bool,
    pub(crate) cluster: String,
    pub(crate) layout: Layout,
    pub(crate) addresses: Vec<(NodeId, SocketAddr)>,
    /// The stored data. Without it, nodes return canned responses.
    pub(crate) model: Option<Arc<Model>>,
}

/// A cluster of scripted nodes on loopback.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Arc<Node>>,
    pub(crate) shape: Arc<Shape>,
}

impl Cluster {
    /// Nodes 1 to `count`, three copies of everything, and the buckets `default` and `locks` (rule `consensus`).
    pub(crate) async fn start(count: u128) -> Cluster {
        Cluster::with(count, None).await
    }

    /// Like `start`, but the nodes store data in `model`.
    pub(crate) async fn storing(count: u128, model: &Arc<Model>) -> Cluster {
        Cluster::with(count, Some(Arc::clone(model))).await
    }

    async fn with(count: u128, model: Option<Arc<Model>>) -> Cluster {
        let mut listeners = Vec::new();
        for id in 1..=count {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("its address");
            listeners.push((NodeId(id), address, listener));
        }
        let addresses = listeners.iter().map(|(id, address, _)| (*id, *address)).collect();
        let shape = Arc::new(Shape { model, ..Shape::new("test", addresses) });
        let nodes = listeners.into_iter().map(|(id, address, listener)| {
            let node = Arc::new(Node::new(id, address));
            node.serve(listener, Arc::clone(&shape));
            node
        });
        Cluster { nodes: nodes.collect(), shape }
    }

    /// A client with the first node as its only seed.
    pub(crate) async fn client(&self) -> Client {
        let seed = Endpoint::loopback(self.nodes[0].address.port());
        Client::connect(Config::new([seed])).await.expect("the first node answers")
    }

    pub(crate) fn node(&self, id: NodeId) -> &Arc<Node> {
        self.nodes.iter().find(|node| node.id == id).expect("a node of this cluster")
    }

    /// The key's preference list.
    pub(crate) fn preference(&self, client: &Client, key: &str) -> Vec<Arc<Node>> {
        let key = kvorum_protocol::Key::new(Bytes::copy_from_slice(key.as_bytes())).expect("a key");
        let bucket = "default".parse().expect("a name");
        let place = client.topology().place_of(&bucket, &key).expect("a known bucket");
        let order = place.owners.into_iter().chain(place.fallbacks);
        order.map(|id| Arc::clone(self.node(id))).collect()
    }
}

impl Shape {
    pub(crate) fn new(cluster: &str, addresses: Vec<(NodeId, SocketAddr)>) -> Shape {
        Shape::of_version(1, cluster, addresses)
    }

    pub(crate) fn of_version(
        version: u64,
        cluster: &str,
        addresses: Vec<(NodeId, SocketAddr)>,
    ) -> Shape {
        let input = LayoutInput {
            lineage: 1,
            version,
            partitions: PartitionCount::new(16).expect("a power of two"),
            classes: vec![ReplicationClass::new(ClassId(0), 3).expect("three copies")],
            members: addresses.iter().map(|(id, _)| Member::new(*id)).collect(),
        };
        let layout = Layout::plan(input, None).expect("a layout");
        Shape { cluster: cluster.to_owned(), layout, addresses, model: None, is_cut_off: false }
    }

    fn topology(&self, node: NodeId) -> TopologyDone {
        let member = |(id, address): &(NodeId, SocketAddr)| TopologyNode {
            id: *id,
            name: format!("n{}", id.0),
            zone: "default".to_owned(),
            weight: 100,
            peer_address: address.to_string(),
            client_address: address.to_string(),
            admin_address: address.to_string(),
            up: !self.is_cut_off || *id == node,
        };
        let name = self.layout.name();
        TopologyDone {
            time_ms: 0,
            cluster_name: self.cluster.clone(),
            node,
            nodes: self.addresses.iter().map(member).collect(),
            layout_name: LayoutLabel {
                lineage: name.lineage,
                version: name.version,
                hash: LayoutHash(name.hash),
            },
            layout: rmp_serde::to_vec(&self.layout).expect("encodes").into(),
            partitions: self.layout.partitions().get(),
        }
    }
}

impl Node {
    pub(crate) fn new(id: NodeId, address: SocketAddr) -> Node {
        let (script, asked, serving) = (Mutex::default(), Mutex::default(), Mutex::default());
        let (connections, last_on, mute, is_old, ended, changed) = Default::default();
        Node {
            id,
            address,
            script,
            asked,
            connections,
            last_on,
            mute,
            is_old,
            ended,
            changed,
            serving,
        }
    }

    /// Sets the topology that the node reports.
    pub(crate) fn tell(&self, shape: &Arc<Shape>) {
        *self.changed.lock().expect("not poisoned") = Some(Arc::clone(shape));
    }

    /// How many of its connections the client has not ended.
    pub(crate) fn open_connections(&self) -> usize {
        let ended = self.ended.load(Ordering::Relaxed);
        self.connections() - ended
    }

    /// Appends reactions for the node's next requests.
    pub(crate) fn script(&self, reactions: impl IntoIterator<Item = Reaction>) {
        self.script.lock().expect("not poisoned").extend(reactions);
    }

    /// The requests received, except those for the topology and the bucket list.
    pub(crate) fn asked(&self) -> Vec<Request> {
        self.asked.lock().expect("not poisoned").clone()
    }

    /// How many connections it has had.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// The connection, numbered from 1, that carried the last recorded request.
    pub(crate) fn last_on(&self) -> usize {
        self.last_on.load(Ordering::Relaxed)
    }

    /// Ignores this many topology requests.
    pub(crate) fn mute(&self, questions: usize) {
        self.mute.store(questions, Ordering::Relaxed);
    }

    fn is_mute(&self) -> bool {
        let less = |left: usize| left.checked_sub(1);
        self.mute.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Accepts connections until [`Node::stop`].
    pub(crate) fn serve(self: &Arc<Node>, listener: TcpListener, shape: Arc<Shape>) {
        let node = Arc::clone(self);
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.expect("accepts");
                stream.set_nodelay(true).expect("set");
                let (reader, writer) = stream.into_split();
                connections.spawn(speak(Arc::clone(&node), Arc::clone(&shape), reader, writer));
            }
        });
        *self.serving.lock().expect("not poisoned") = Some(task);
    }

    /// Ends all connections and frees the port, as a killed process does.
    pub(crate) async fn stop(&self) {
        let task = self.serving.lock().expect("not poisoned").take().expect("it was serving");
        task.abort();
        assert!(task.await.expect_err("it never ends by itself").is_cancelled());
    }

    fn next_reaction(&self) -> Reaction {
        self.script.lock().expect("not poisoned").pop_front().unwrap_or(Reaction::Usual)
    }
}

/// Serves one connection until it closes.
pub(crate) async fn speak(
    node: Arc<Node>,
    shape: Arc<Shape>,
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
) {
    let number = node.connections.fetch_add(1, Ordering::Relaxed) + 1;
    let mut decoder = FrameDecoder::new(CLIENT_FRAME_BYTES);
    let Some(hello) = next(&mut reader, &mut decoder).await else { return };
    let (id, greeting) = read_message::<Greeting>(hello).expect("a greeting");
    assert!(matches!(greeting, Greeting::Hello(_)));
    let changed = node.changed.lock().expect("not poisoned").clone();
    let welcome = Welcome {
        protocol: 1,
        features: if node.is_old.load(Ordering::Relaxed) {
            Features::NONE
        } else {
            Features::KNOWN
        },
        node: node.id,
        cluster_name: shape.cluster.clone(),
        members: changed.as_ref().unwrap_or(&shape).addresses.iter().map(|(id, _)| *id).collect(),
    };
    send(&mut writer, id, &Greeting::Welcome(welcome)).await;
    let mut gathered: Vec<(u64, Response)> = Vec::new();
    let mut missing = 0;
    while let Some(body) = next(&mut reader, &mut decoder).await {
        let (id, request) = read_message::<Request>(body).expect("a request");
        if let Some(answer) = about_the_cluster(&node, &shape, &request) {
            if !node.is_mute() {
                send(&mut writer, id, &answer).await;
            }
            continue;
        }
        node.last_on.store(number, Ordering::Relaxed);
        node.asked.lock().expect("not poisoned").push(request.clone());
        let mut reaction = node.next_reaction();
        if let Reaction::Await(release, error) = reaction {
            release.notified().await;
            reaction = error.map_or(Reaction::Usual, Reaction::Fail);
        }
        if let Some(failure) = scripted_failure(&reaction, &request) {
            send(&mut writer, id, &failure).await;
            continue;
        }
        let answer = match &shape.model {
            Some(model) => model.answer(request),
            None => Some(usual(&request)),
        };
        let Some(answer) = answer else { return };
        match reaction {
            Reaction::Usual if missing == 0 => send(&mut writer, id, &answer).await,
            Reaction::Usual => {
                gathered.push((id, answer));
                missing -= 1;
            }
            Reaction::Hang
            | Reaction::Fail(_)
            | Reaction::Items(_)
            | Reaction::FailKeys(_)
            | Reaction::Await(..) => {}
            Reaction::Hangup => return,
            Reaction::Gather(more) => {
                gathered.push((id, answer));
                missing = more;
            }
        }
        if missing == 0 {
            for (id, answer) in gathered.drain(..).rev() {
                send(&mut writer, id, &answer).await;
            }
        }
    }
    node.ended.fetch_add(1, Ordering::Relaxed);
}

/// The response of a reaction that fails the request, or some of its items.
fn scripted_failure(reaction: &Reaction, request: &Request) -> Option<Response> {
    match (reaction.clone(), request) {
        (Reaction::Fail(error), _) => Some(Response::Error { error }),
        (Reaction::Items(errors), _) => Some(batch_done(errors)),
        (Reaction::FailKeys(error), Request::BatchGet(batch)) => {
            let outcomes = vec![GetOutcome::Failed { error }; batch.keys.len()];
            Some(Response::BatchGet(BatchGetDone { outcomes }))
        }
        _ => None,
    }
}

fn about_the_cluster(node: &Node, shape: &Shape, request: &Request) -> Option<Response> {
    match request {
        Request::Topology(_) => {
            let changed = node.changed.lock().expect("not poisoned");
            Some(Response::Topology(changed.as_deref().unwrap_or(shape).topology(node.id)))
        }
        Request::BucketList(_) | Request::LocalList { .. } => {
            let bucket = |name: &str, rule| Bucket {
                name: name.parse().expect("a name"),
                settings: BucketSettings { rule, ..BucketSettings::default() },
            };
            let buckets =
                vec![bucket("default", MergeRule::Siblings), bucket("locks", MergeRule::Consensus)];
            Some(Response::Buckets(Buckets { buckets }))
        }
        _ => None,
    }
}

/// A canned success response. A read returns the key as its value, without a context.
fn usual(request: &Request) -> Response {
    let dot = Dot::new(Actor(1), 1);
    let read = |key: &Key| GetDone {
        values: vec![GetValue::new(dot, key.to_bytes())],
        context: None,
        complete: true,
        owners: 2,
        fallbacks: 0,
        needed: 2,
    };
    match request.bare() {
        Request::Get(get) => Response::Get(read(&get.key)),
        Request::BatchGet(batch) => {
            let outcomes = batch.keys.iter().map(|key| GetOutcome::Done(read(key)));
            Response::BatchGet(BatchGetDone { outcomes: outcomes.collect() })
        }
        Request::BatchPut(_) => Response::BatchPut(BatchPutDone { outcomes: Vec::new() }),
        _ => Response::Put(put_done(dot)),
    }
}

fn batch_done(errors: Vec<Option<RequestError>>) -> Response {
    let outcomes = errors.into_iter().map(|error| match error {
        Some(error) => PutOutcome::Failed { error },
        None => PutOutcome::Done(put_done(Dot::new(Actor(1), 1))),
    });
    Response::BatchPut(BatchPutDone { outcomes: outcomes.collect() })
}

fn put_done(dot: Dot) -> PutDone {
    PutDone {
        context: None,
        dot,
        replaced: Vec::new(),
        acked_owners: 2,
        acked_fallbacks: 0,
        needed: 2,
        retry_checked: true,
        versioning: None,
    }
}

async fn next(reader: &mut (impl AsyncRead + Unpin), decoder: &mut FrameDecoder) -> Option<Bytes> {
    loop {
        if let Some(body) = decoder.next_frame().expect("a possible frame") {
            return Some(body);
        }
        if reader.read_buf(decoder.buffer()).await.ok()? == 0 {
            return None;
        }
    }
}

async fn send<M: kvorum_protocol::codec::Tagged>(
    writer: &mut (impl AsyncWrite + Unpin),
    id: u64,
    message: &M,
) {
    let mut frame = Vec::new();
    write_message(&mut frame, CLIENT_FRAME_BYTES, id, message).expect("fits");
    // The client may have gone; the test will notice by other means.
    let _ = writer.write_all(&frame).await;
    let _ = writer.flush().await;
}
