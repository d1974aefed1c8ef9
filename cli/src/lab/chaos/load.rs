//! A scenario's clients: an open-loop load through the client library. Latency counts from each request's scheduled time.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::bucket::PutRequest;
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

use crate::lab::chaos::ledger::{Ended, ReadAnswer, Shown, Written, by_revision};
use crate::lab::chaos::state::{RunState, key};
use crate::terminal::failure::{Failure, Outcome};

/// Concurrent requests during the initial load and the final read.
const AT_ONCE: usize = 64;

/// The deadline of those requests.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A request that exceeds its deadline by this much has hung. A piece of a large value may be in flight for a minute.
const HANGS_AFTER: Duration = Duration::from_secs(120);

/// The number of failed requests whose errors are printed.
const ERRORS_SHOWN: usize = 5;

/// How a request is sent.
#[derive(Clone, Copy)]
struct SendOptions {
    deadline: Duration,
    r: u8,
    strict: bool,
    /// Interrupt each put, and resume it after this pause.
    resume: Option<Duration>,
}

/// Applies the deadline and strictness to a request of any type.
macro_rules! on {
    ($options:expr, $request:expr) => {{
        let request = $request.deadline($options.deadline);
        if $options.strict { request.strict() } else { request }
    }};
}

/// Splits values into two parts if puts are interrupted, so that one part is stored before the interruption.
pub(super) fn configure(config: Config, state: &RunState) -> Config {
    match state.scenario.workload.resume_us {
        Some(_) => config.cut(Cut { part_bytes: part_bytes(state), ..Cut::default() }),
        None => config,
    }
}

fn part_bytes(state: &RunState) -> u32 {
    state.scenario.workload.value_bytes.div_ceil(2)
}

/// Interrupts a put in its second part, and resumes it after a pause.
async fn resumed(
    bucket: &Bucket,
    state: &RunState,
    request: Request,
    (options, pause): (SendOptions, Duration),
) -> Result<(NodeId, Written), OperationError> {
    let value = Bytes::from(value_of(request.id, state.scenario.workload.value_bytes));
    let put = || on!(options, bucket.put_from(key(request.key).to_bytes(), value.clone())).resume();
    let (interrupt, first_part) = (Arc::new(Notify::new()), u64::from(part_bytes(state)));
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
    state: &RunState,
    request: Request,
    options: SendOptions,
) -> Result<(NodeId, Written), OperationError> {
    let (workload, name) = (state.scenario.workload, key(request.key).as_bytes().to_vec());
    if let Some(pause) = options.resume {
        return resumed(bucket, state, request, (options, pause)).await;
    }
    let change = match workload.kind {
        Kind::Set => Operation::Add { elements: vec![request.id.to_be_bytes().to_vec().into()] },
        Kind::Counter => Operation::Increment { by: amount(request.id) },
        Kind::Consensus => {
            let began = state.registers.borrow_mut().tick();
            let condition = state.registers.borrow().condition(request);
            let put = on!(options, bucket.put(name, value_of(request.id, workload.value_bytes)));
            let result = condition.into_iter().fold(put, PutRequest::if_revision).send().await;
            state.registers.borrow_mut().end_put(request, (began, condition), &result);
            return result.map(|done| {
                (
                    done.node,
                    Written {
                        dot: by_revision(done.revision()),
                        was_repeated: false,
                        context: None,
                    },
                )
            });
        }
        Kind::Register | Kind::Large => {
            let mut put =
                on!(options, bucket.put(name, value_of(request.id, workload.value_bytes)));
            if let Some(context) = state.ledger.borrow_mut().context_for(request) {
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
    let done = on!(options, bucket.update(name, change)).send().await?;
    Ok((done.node, Written { dot: done.dot, was_repeated: done.attempts > 1, context: None }))
}

async fn read(
    bucket: &Bucket,
    state: &RunState,
    number: u16,
    options: SendOptions,
) -> Result<(NodeId, ReadAnswer), OperationError> {
    let name = Bytes::copy_from_slice(key(number).as_bytes());
    if matches!(state.scenario.workload.kind, Kind::Set | Kind::Counter) {
        let done = on!(options, bucket.read(name).r(options.r)).send().await?;
        let (node, is_complete) = (done.node, done.complete);
        let shown = match done.answer.value {
            Some(Joined::Counter { negative, magnitude }) => {
                Shown::Counter(if negative { -1 } else { 1 } * i128::from(magnitude))
            }
            Some(Joined::Set { elements }) => Shown::Set(elements),
            _ => Shown::Values(Vec::new()),
        };
        return Ok((node, ReadAnswer { shown, is_complete, context: None }));
    }
    let began = state.registers.borrow_mut().tick();
    let done = on!(options, bucket.get(name.clone()).any_size().r(options.r)).send().await?;
    if state.scenario.workload.kind == Kind::Consensus {
        state.registers.borrow_mut().end_get(number, began, &done);
    }
    let mut values = Vec::new();
    for value in &done.values {
        values.push(bytes_of(bucket, name.clone(), value).await?);
    }
    let (node, is_complete, shown) = (done.node, done.complete, Shown::Values(values));
    Ok((node, ReadAnswer { shown, is_complete, context: done.answer.context }))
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
    state: Rc<RunState>,
    request: Request,
    due_us: i64,
    options: SendOptions,
) -> Result<(), OperationError> {
    let bucket = client.bucket_named(state.bucket.clone());
    let now_us = || if due_us < 0 { due_us } else { state.now_us() as i64 };
    state.ledger.borrow_mut().begin(request, due_us, now_us());
    let asked = async {
        match request.is_write {
            true => write(&bucket, &state, request, options)
                .await
                .map(|(node, it)| (node, Ended::Written(it))),
            false => read(&bucket, &state, request.key, options)
                .await
                .map(|(node, it)| (node, Ended::Found(it))),
        }
    };
    let Ok(asked) = timeout(options.deadline + HANGS_AFTER, asked).await else {
        let what = format!("request {} is still pending long after its deadline", request.id);
        state.report(Violation::new(Property::P19, what).on_key(request.key));
        return Ok(());
    };
    let (node, ended, error) = match asked {
        Ok((node, ended)) => (Some(client.topology().name_of(node)), ended, None),
        Err(error) if error.failed_at_revision().is_some() => (None, Ended::ConditionFailed, None),
        Err(error) => (None, Ended::Failed { is_certain: error.is_not_applied() }, Some(error)),
    };
    let node = state.scenario.nodes.iter().position(|it| Some(&it.name) == node.as_ref());
    let evaluated =
        state.ledger.borrow_mut().end(request, now_us(), node.map(|node| node as u16), ended);
    evaluated.unwrap_or_else(|violation| state.report(violation.on_key(request.key)));
    let Some(error) = error else { return Ok(()) };
    let mut errors = state.errors.borrow_mut();
    if errors.len() < ERRORS_SHOWN {
        let (kind, at_s) = (if request.is_write { "write" } else { "read" }, now_us() as f64 / 1e6);
        errors.push(format!("a {kind} of k{} failed at {at_s:.1} s: {error}", request.key));
    }
    Err(error)
}

/// The initial load: writes each key once.
pub(super) async fn fill(
    client: &Client,
    state: &Rc<RunState>,
    loading: &[Request],
) -> Outcome<()> {
    // Give the bucket time to reach every node. A node that does not know it yet would reject the writes.
    sleep(Duration::from_secs(1)).await;
    let options =
        SendOptions { deadline: TIMEOUT, r: state.scenario.r, strict: false, resume: None };
    let at_once = if state.scenario.workload.kind == Kind::Large { 1 } else { AT_ONCE };
    for requests in loading.chunks(at_once) {
        let mut sending = JoinSet::new();
        for request in requests {
            sending.spawn_local(send(client.clone(), Rc::clone(state), *request, -1, options));
        }
        let sent: Result<(), OperationError> = sending.join_all().await.into_iter().collect();
        sent.map_err(|error| Failure::unavailable(format!("cannot load the keys: {error}")))?;
    }
    Ok(())
}

/// Sends the requests of the script, and waits for the last one.
pub(super) async fn run(client: &Client, state: &Rc<RunState>, requests: &[Request]) {
    let (scenario, mut sending) = (&state.scenario, JoinSet::new());
    let deadline = Duration::from_micros(scenario.workload.timeout_us);
    let resume = scenario.workload.resume_us.map(Duration::from_micros);
    for request in requests.iter().take_while(|_| !state.has_failed()) {
        let due = state.instant(request.at_us);
        if request.at_us > state.now_us() {
            sleep_until(due).await;
        }
        let options = SendOptions { deadline, r: scenario.r, strict: scenario.strict, resume };
        sending.spawn_local(send(
            client.clone(),
            Rc::clone(state),
            *request,
            request.at_us as i64,
            options,
        ));
        while sending.try_join_next().is_some() {}
    }
    sending.join_all().await;
}

/// Reads every key from all its owners. Nothing that was acknowledged may be missing.
pub(super) async fn read_all(client: &Client, state: &Rc<RunState>) {
    let options =
        SendOptions { deadline: TIMEOUT, r: state.scenario.n, strict: true, resume: None };
    let keys: Vec<u16> = (0..state.scenario.workload.keys).collect();
    for keys in keys.chunks(AT_ONCE).take_while(|_| !state.has_failed()) {
        let mut reading = JoinSet::new();
        for number in keys.iter().copied() {
            let (bucket, state) = (client.bucket_named(state.bucket.clone()), Rc::clone(state));
            reading.spawn_local(async move {
                let evaluated = match read(&bucket, &state, number, options).await {
                    Ok((_, found)) => state.ledger.borrow_mut().check_final(number, &found),
                    Err(error) => Err(Violation::new(
                        Property::P19,
                        format!("the final read failed: {error}"),
                    )),
                };
                evaluated.unwrap_or_else(|violation| state.report(violation.on_key(number)));
            });
        }
        reading.join_all().await;
    }
}
