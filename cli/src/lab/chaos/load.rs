//! A scenario's clients: an open-loop load through the client library. Latency counts from each request's scheduled time.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::large::{Cut, Progress};
use kvorum_client::{Bucket, Client, Config, OperationError, PutError};
use kvorum_protocol::mergeable::{Joined, Operation};
use kvorum_protocol::message::GetValue;
use kvorum_ring::NodeId;
use kvorum_simulations::checkers::p13_integrity::value_of;
use kvorum_simulations::checkers::p23_one_effect::amount;
use kvorum_simulations::scenario::{Kind, Request};
use kvorum_simulations::violation::{Property, Violation};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

use crate::lab::chaos::ledger::{Ended, Found, Shown, Written};
use crate::lab::chaos::state::{Scene, key};
use crate::terminal::failure::{Failure, Outcome};

/// Concurrent requests during the initial load and the final read.
const AT_ONCE: usize = 64;

/// The deadline of those requests.
const PATIENCE: Duration = Duration::from_secs(30);

/// A request that exceeds its deadline by this much has hung. A piece of a large value may be in flight for a minute.
const HANGS_AFTER: Duration = Duration::from_secs(120);

/// How a request is sent.
#[derive(Clone, Copy)]
struct Terms {
    deadline: Duration,
    r: u8,
    strict: bool,
    /// Interrupt each put, and resume it after this pause.
    resume: Option<Duration>,
}

/// Applies the deadline and strictness to a request of any type.
macro_rules! on {
    ($terms:expr, $request:expr) => {{
        let request = $request.deadline($terms.deadline);
        if $terms.strict { request.strict() } else { request }
    }};
}

/// Splits values into two parts if puts are interrupted, so that one part is stored before the interruption.
pub(super) fn configure(config: Config, scene: &Scene) -> Config {
    match scene.scenario.workload.resume_us {
        Some(_) => config.cut(Cut { part_bytes: part_bytes(scene), ..Cut::default() }),
        None => config,
    }
}

fn part_bytes(scene: &Scene) -> u32 {
    scene.scenario.workload.value_bytes.div_ceil(2)
}

/// Interrupts a put in its second part, and resumes it after a pause.
async fn resumed(
    bucket: &Bucket,
    scene: &Scene,
    request: Request,
    (terms, pause): (Terms, Duration),
) -> Result<(NodeId, Written), OperationError> {
    let value = Bytes::from(value_of(request.id, scene.scenario.workload.value_bytes));
    let put = || on!(terms, bucket.put_from(key(request.key).to_bytes(), value.clone())).resume();
    let (interrupt, first_part) = (Arc::new(Notify::new()), u64::from(part_bytes(scene)));
    let signal = Arc::clone(&interrupt);
    let first = put().watch(move |progress| {
        if matches!(progress, Progress::Stored { bytes } if bytes > first_part) {
            signal.notify_one();
        }
    });
    let sent = tokio::select! {
        biased;
        () = interrupt.notified() => None,
        sent = first.send() => Some(sent),
    };
    let sent = match sent {
        Some(sent) => sent,
        None => {
            sleep(pause).await;
            put().send().await
        }
    };
    let done = sent.map_err(|error| match error {
        PutError::Operation(error) => error,
        PutError::Source(_) | PutError::TooLarge => unreachable!("the value is in memory"),
    })?;
    Ok((done.node, Written { dot: done.dot, was_repeated: done.attempts > 1, context: None }))
}

async fn write(
    bucket: &Bucket,
    scene: &Scene,
    request: Request,
    terms: Terms,
) -> Result<(NodeId, Written), OperationError> {
    let (workload, name) = (scene.scenario.workload, key(request.key).as_bytes().to_vec());
    if let Some(pause) = terms.resume {
        return resumed(bucket, scene, request, (terms, pause)).await;
    }
    let change = match workload.kind {
        Kind::Set => Operation::Add { elements: vec![request.id.to_be_bytes().to_vec().into()] },
        Kind::Counter => Operation::Increment { by: amount(request.id) },
        Kind::Register | Kind::Large => {
            let mut put = on!(terms, bucket.put(name, value_of(request.id, workload.value_bytes)));
            if let Some(context) = scene.ledger.borrow_mut().context_for(request) {
                put = put.context(context);
            }
            if let Some(ttl_us) = workload.ttl_us {
                put = put.ttl(Duration::from_micros(ttl_us));
            }
            let done = put.send().await?;
            let (dot, was_repeated) = (done.dot, done.attempts > 1);
            // The library substitutes an empty context if the node returned none.
            let context = done.answer.context.filter(|context| !context.is_empty());
            return Ok((done.node, Written { dot, was_repeated, context }));
        }
    };
    let done = on!(terms, bucket.update(name, change)).send().await?;
    Ok((done.node, Written { dot: done.dot, was_repeated: done.attempts > 1, context: None }))
}

async fn read(
    bucket: &Bucket,
    scene: &Scene,
    number: u16,
    terms: Terms,
) -> Result<(NodeId, Found), OperationError> {
    let name = Bytes::copy_from_slice(key(number).as_bytes());
    if matches!(scene.scenario.workload.kind, Kind::Set | Kind::Counter) {
        let done = on!(terms, bucket.read(name).r(terms.r)).send().await?;
        let (node, is_complete) = (done.node, done.complete);
        let shown = match done.answer.value {
            Some(Joined::Counter { negative, magnitude }) => {
                Shown::Counter(if negative { -1 } else { 1 } * i128::from(magnitude))
            }
            Some(Joined::Set { elements }) => Shown::Set(elements),
            _ => Shown::Values(Vec::new()),
        };
        return Ok((node, Found { shown, is_complete, context: None }));
    }
    let done = on!(terms, bucket.get(name.clone()).any_size().r(terms.r)).send().await?;
    let mut values = Vec::new();
    for value in &done.values {
        values.push(bytes_of(bucket, name.clone(), value).await?);
    }
    let (node, is_complete, shown) = (done.node, done.complete, Shown::Values(values));
    Ok((node, Found { shown, is_complete, context: done.answer.context }))
}

/// Reads a value and its dot. If a large value is replaced before its first byte is read, returns the replacement.
async fn bytes_of(
    bucket: &Bucket,
    name: Bytes,
    value: &GetValue,
) -> Result<(kvorum_protocol::Dot, Bytes), OperationError> {
    if value.large.is_none() {
        return Ok((value.dot, value.value.clone()));
    }
    let (mut reader, mut bytes) = (bucket.open(name, value).send().await?, Vec::new());
    while let Some(piece) = reader.next().await? {
        bytes.extend_from_slice(&piece);
    }
    Ok((reader.value().dot, bytes.into()))
}

/// Sends a request that was scheduled for `due_us`, and checks its result in the ledger.
async fn send(
    client: Client,
    scene: Rc<Scene>,
    request: Request,
    due_us: i64,
    terms: Terms,
) -> Result<(), OperationError> {
    let bucket = client.bucket_named(scene.bucket.clone());
    let now_us = || if due_us < 0 { due_us } else { scene.now_us() as i64 };
    scene.ledger.borrow_mut().begin(request, due_us, now_us());
    let asked = async {
        match request.is_write {
            true => write(&bucket, &scene, request, terms)
                .await
                .map(|(node, it)| (node, Ended::Written(it))),
            false => read(&bucket, &scene, request.key, terms)
                .await
                .map(|(node, it)| (node, Ended::Found(it))),
        }
    };
    let Ok(asked) = timeout(terms.deadline + HANGS_AFTER, asked).await else {
        let what = format!("request {} is still pending long after its deadline", request.id);
        scene.report(Violation::new(Property::P19, what).on_key(request.key));
        return Ok(());
    };
    let (node, ended, error) = match asked {
        Ok((node, ended)) => (Some(client.topology().name_of(node)), ended, None),
        Err(error) => (None, Ended::Failed { is_certain: error.is_not_applied() }, Some(error)),
    };
    let node = scene.scenario.nodes.iter().position(|it| Some(&it.name) == node.as_ref());
    let judged =
        scene.ledger.borrow_mut().end(request, now_us(), node.map(|node| node as u16), ended);
    judged.unwrap_or_else(|violation| scene.report(violation.on_key(request.key)));
    error.map_or(Ok(()), Err)
}

/// Writes each key once, when every node knows the bucket.
pub(super) async fn fill(client: &Client, scene: &Rc<Scene>, loading: &[Request]) -> Outcome<()> {
    // A node that does not know the bucket yet would refuse its writes.
    sleep(Duration::from_secs(1)).await;
    let terms = Terms { deadline: PATIENCE, r: scene.scenario.r, strict: false, resume: None };
    let at_once = if scene.scenario.workload.kind == Kind::Large { 1 } else { AT_ONCE };
    for requests in loading.chunks(at_once) {
        let mut sending = JoinSet::new();
        for request in requests {
            sending.spawn_local(send(client.clone(), Rc::clone(scene), *request, -1, terms));
        }
        let sent: Result<(), OperationError> = sending.join_all().await.into_iter().collect();
        sent.map_err(|error| Failure::unavailable(format!("cannot load the keys: {error}")))?;
    }
    Ok(())
}

/// Sends the requests of the script, and waits for the last one.
pub(super) async fn run(client: &Client, scene: &Rc<Scene>, requests: &[Request]) {
    let (scenario, mut sending) = (&scene.scenario, JoinSet::new());
    let deadline = Duration::from_micros(scenario.workload.timeout_us);
    let resume = scenario.workload.resume_us.map(Duration::from_micros);
    for request in requests.iter().take_while(|_| !scene.is_broken()) {
        let due = scene.instant(request.at_us);
        if request.at_us > scene.now_us() {
            sleep_until(due).await;
        }
        let terms = Terms { deadline, r: scenario.r, strict: scenario.strict, resume };
        sending.spawn_local(send(
            client.clone(),
            Rc::clone(scene),
            *request,
            request.at_us as i64,
            terms,
        ));
        while sending.try_join_next().is_some() {}
    }
    sending.join_all().await;
}

/// Reads every key from all its owners. Nothing that was acknowledged may be missing.
pub(super) async fn read_all(client: &Client, scene: &Rc<Scene>) {
    let terms = Terms { deadline: PATIENCE, r: scene.scenario.n, strict: true, resume: None };
    let keys: Vec<u16> = (0..scene.scenario.workload.keys).collect();
    for keys in keys.chunks(AT_ONCE).take_while(|_| !scene.is_broken()) {
        let mut reading = JoinSet::new();
        for number in keys.iter().copied() {
            let (bucket, scene) = (client.bucket_named(scene.bucket.clone()), Rc::clone(scene));
            reading.spawn_local(async move {
                let judged = match read(&bucket, &scene, number, terms).await {
                    Ok((_, found)) => scene.ledger.borrow_mut().judge_last(number, &found),
                    Err(error) => Err(Violation::new(
                        Property::P19,
                        format!("the final read failed: {error}"),
                    )),
                };
                judged.unwrap_or_else(|violation| scene.report(violation.on_key(number)));
            });
        }
        reading.join_all().await;
    }
}
