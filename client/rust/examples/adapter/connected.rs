//! Executes the driver's requests with one client.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::lease::Lease;
use kvorum_client::{Bucket, Client, Config, Identity, SessionToken, Source};
use kvorum_protocol::codec::{Tagged, decode, encode};
use kvorum_protocol::message::{GetOutcome, PutItem, PutOutcome, RequestError};
use kvorum_protocol::{About, BucketSettings, Key, OperationId, Replaces, VersionEdit, Versioning};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::request::{Hex, Request, operation, parse};
use crate::response::{self, Failure, hex};

type Answer = Result<Value, Failure>;

/// One client, with its sessions and leases.
pub(crate) struct Connected {
    pub(crate) client: Client,
    sessions: Mutex<BTreeMap<String, SessionToken>>,
    leases: Mutex<BTreeMap<Bytes, Lease>>,
}

/// Sets those of the named options that a request has. The builders of the requests share these methods, but no trait.
macro_rules! with {
    ($builder:expr, $request:ident: $($option:ident),*) => {{
        let mut builder = $builder;
        builder = if $request.strict { builder.strict() } else { builder };
        if let Some(ms) = $request.deadline_ms {
            builder = builder.deadline(Duration::from_millis(ms));
        }
        $( builder = with!(@$option builder, $request); )*
        builder
    }};
    (@r $builder:ident, $request:ident) => {
        if let Some(r) = $request.r { $builder.r(r) } else { $builder }
    };
    (@w $builder:ident, $request:ident) => {
        if let Some(w) = $request.w { $builder.w(w) } else { $builder }
    };
    (@operation $builder:ident, $request:ident) => {{
        let builder = if $request.retry { $builder.retry() } else { $builder };
        match $request.operation.as_ref().and_then(|id| id.0.first_chunk()) {
            Some(id) => builder.operation(OperationId(u128::from_be_bytes(*id))),
            None => builder,
        }
    }};
    (@replaces $builder:ident, $request:ident) => {
        match $request.item.replaces() {
            Replaces::Context { context } => $builder.context(context),
            Replaces::Revision { revision } => $builder.if_revision(revision),
            _ => $builder,
        }
    };
    (@value $builder:ident, $request:ident) => {{
        let about = About::described($request.content_type.clone(), $request.tags.clone());
        let mut builder = $builder.about(about);
        if let Some(ms) = $request.ttl_ms {
            builder = builder.ttl(Duration::from_millis(ms));
        }
        if $request.item.replaces() == Replaces::Nothing { builder.sibling() } else { builder }
    }};
}

/// Sends a request, in its session if it has one.
macro_rules! sent {
    ($connected:ident, $request:ident, $builder:expr) => {
        match &$request.session {
            Some(name) => {
                let mut sessions = $connected.sessions.lock().await;
                $builder.send_in(sessions.entry(name.clone()).or_default()).await?.answer
            }
            None => $builder.send().await?.answer,
        }
    };
}

impl Connected {
    pub(crate) async fn open(request: &Request) -> Result<Connected, Failure> {
        let read = |path: &Path| std::fs::read(path).expect("a readable file");
        let endpoints = request.endpoints.iter().map(|text| text.parse().expect("an endpoint"));
        let mut config = Config::new(endpoints);
        if let Some(ca) = &request.ca {
            let identity = match &request.certificate {
                Some(certificate) => Identity::from_pem(
                    &read(ca),
                    &read(certificate),
                    &read(Path::new(&request.item.key)),
                ),
                None => Identity::authority_only(&read(ca)),
            };
            let mut identity = identity.expect("valid certificates");
            if let Some(lists) = &request.revoked {
                identity = identity.refusing(&read(lists)).expect("a revocation list");
            }
            config = config.identity(identity);
        }
        if let Some(token) = &request.token {
            config = config.token(token.parse().expect("a token"));
        }
        if let Some(ms) = request.deadline_ms {
            config = config.deadline(Duration::from_millis(ms));
        }
        let client = Client::connect(config).await?;
        Ok(Connected { client, sessions: Mutex::default(), leases: Mutex::default() })
    }

    pub(crate) async fn execute(&self, request: &Request) -> Answer {
        let bucket = self.client.bucket(&request.bucket)?;
        let key = request.item.key();
        match request.op.as_str() {
            "put" | "upload" | "append" | "delete" => self.write(&bucket, key, request).await,
            "get" => Ok(response::read(&sent!(self, request, with!(bucket.get(key), request: r)))),
            "stat" => Ok(response::read(&bucket.stat(key).send().await?.answer)),
            "read" => Ok(response::merged_read(&sent!(
                self,
                request,
                with!(bucket.read(key), request: r)
            ))),
            "update" => {
                let update = bucket.update(key, operation(&request.change));
                let done = sent!(self, request, with!(update, request: w, operation));
                let merged = done.value.as_ref().map(response::merged);
                Ok(json!({ "merged": merged, "retry_checked": done.retry_checked }))
            }
            "put_batch" => self.put_batch(&bucket, request).await,
            "get_batch" => self.get_batch(&bucket, request).await,
            "create_bucket" => self.create_bucket(&bucket, request).await,
            "acquire" | "await_loss" | "release" => self.lease(&bucket, key, request).await,
            "versions" | "get_version" | "delete_version" => versions(&bucket, key, request).await,
            "list" => list(&bucket, request).await,
            "download" => download(&bucket, key, request).await,
            "watch" => watch(&bucket, request).await,
            "load" => load(&bucket, request).await,
            other => panic!("an unknown request: {other}"),
        }
    }

    async fn write(&self, bucket: &Bucket, key: Bytes, request: &Request) -> Answer {
        let value = request.item.value.0.clone();
        let done = match request.op.as_str() {
            "put" => {
                let put = bucket.put(key, value);
                sent!(self, request, with!(put, request: w, operation, replaces, value))
            }
            "upload" => {
                let upload = bucket.put_from(key, pattern(request.size));
                sent!(self, request, with!(upload, request: w, operation, replaces, value))
            }
            "append" => {
                let append = |old: Option<&[u8]>| [old.unwrap_or_default(), &value].concat();
                bucket.update_with(key, append).await?.answer
            }
            _ => sent!(self, request, with!(bucket.delete(key), request: w, operation, replaces)),
        };
        Ok(response::write(&done))
    }

    async fn put_batch(&self, bucket: &Bucket, request: &Request) -> Answer {
        let mut items = Vec::new();
        for item in &request.items {
            items.push(PutItem {
                key: Key::new(item.key())?,
                value: item.value.0.clone(),
                replaces: item.replaces(),
                operation: self.client.new_operation(),
                expires_at_ms: None,
                ttl_ms: None,
            });
        }
        let done = sent!(self, request, with!(bucket.put_batch(items), request: w));
        let outcomes = done.outcomes.into_iter().map(|outcome| match outcome {
            PutOutcome::Done(done) => Ok(response::write(&done)),
            PutOutcome::Failed { error } => Err(error.into()),
        });
        Ok(json!({ "outcomes": Vec::from_iter(outcomes.map(response::outcome)) }))
    }

    async fn get_batch(&self, bucket: &Bucket, request: &Request) -> Answer {
        let keys = parse::<Vec<Hex>>(&request.keys).into_iter().map(|key| Key::new(key.0));
        let batch = bucket.get_batch(keys.collect::<Result<_, _>>()?);
        let done = sent!(self, request, with!(batch, request: r));
        let outcomes = done.outcomes.into_iter().map(|outcome| match outcome {
            GetOutcome::Done(done) => Ok(response::read(&done)),
            GetOutcome::Merged(done) => Ok(response::merged_read(&done)),
            GetOutcome::Failed { error } => Err(error.into()),
        });
        Ok(json!({ "outcomes": Vec::from_iter(outcomes.map(response::outcome)) }))
    }

    async fn create_bucket(&self, bucket: &Bucket, request: &Request) -> Answer {
        let rule = decode(encode(&vec![request.rule])).expect("the tag of a rule");
        let mut settings = BucketSettings { rule, w: request.w, ..Default::default() };
        if request.versioning {
            settings = settings.with_versioning(Versioning::Enabled);
        }
        let done = self.client.create_bucket(bucket.name().clone(), settings.with_n(request.n)?);
        Ok(json!({ "rule": done.await?.buckets[0].settings.rule.tag() }))
    }

    async fn lease(&self, bucket: &Bucket, key: Bytes, request: &Request) -> Answer {
        match request.op.as_str() {
            "acquire" => {
                let ttl = Duration::from_millis(request.ttl_ms.expect("a time to live"));
                let lease = bucket.lease(key.clone()).ttl(ttl);
                let mut lease = if request.wait { lease } else { lease.wait(Duration::ZERO) };
                let lease = lease.acquire().await?;
                let token = lease.token().to_string();
                self.leases.lock().await.insert(key, lease);
                return Ok(json!({ "token": token }));
            }
            "await_loss" => {
                let lost = self.leases.lock().await[&key].lost();
                lost.await;
            }
            _ => {
                let mut lease = self.leases.lock().await.remove(&key).expect("a lease");
                lease.release().await?;
            }
        }
        Ok(json!({}))
    }
}

/// The bytes of an upload.
fn pattern(size: usize) -> Source {
    let chunk: Bytes = (0..251).cycle().take(251 * 4096).collect();
    let starts = (0..size).step_by(chunk.len());
    Source::chunks(starts.map(move |start| chunk.slice(..chunk.len().min(size - start))))
}

async fn download(bucket: &Bucket, key: Bytes, request: &Request) -> Answer {
    let read = bucket.get(key.clone()).any_size().send().await?;
    let range = request.start..request.end.unwrap_or(u64::MAX);
    let mut reader = bucket.open(key, &read.values[0]).range(range).send().await?;
    let (mut size, mut sum) = (0, 0);
    while let Some(piece) = reader.next().await? {
        size += piece.len();
        sum += piece.iter().map(|byte| u64::from(*byte)).sum::<u64>();
    }
    Ok(json!({ "size": size, "sum": sum }))
}

async fn versions(bucket: &Bucket, key: Bytes, request: &Request) -> Answer {
    let revision = request.revision.map(|revision| revision.0);
    if let ("delete_version", Some(revision)) = (request.op.as_str(), revision) {
        bucket.edit_version(key, revision, VersionEdit::Remove, None).await?;
        return Ok(json!({}));
    }
    let mut versions = bucket.versions(key, revision).await?.answer.versions.into_iter();
    if revision.is_some() {
        let found = versions.find(|it| Some(it.revision()) == revision);
        return Ok(json!({ "value": hex(&found.ok_or(RequestError::NoSuchVersion)?.value.value) }));
    }
    let listed = versions
        .map(|it| json!({ "revision": it.revision().to_string(), "is_marker": it.is_marker }));
    Ok(json!({ "versions": Vec::from_iter(listed) }))
}

async fn list(bucket: &Bucket, request: &Request) -> Answer {
    let (mut keys, mut siblings, mut prefixes, mut after) = (vec![], vec![], vec![], None);
    loop {
        let list = bucket.list(request.prefix.0.clone()).resume(after).limit(request.limit);
        let list = list.delimiter(request.delimiter.0.clone());
        let page = if request.quorum { list.quorum() } else { list }.send().await?.answer;
        keys.extend(page.items.iter().map(|item| hex(item.key.as_bytes())));
        siblings.extend(page.items.iter().map(|item| item.siblings));
        prefixes.extend(page.prefixes.iter().map(|prefix| hex(prefix.as_bytes())));
        after = page.next;
        if after.is_none() {
            return Ok(json!({ "keys": keys, "siblings": siblings, "prefixes": prefixes }));
        }
    }
}

async fn watch(bucket: &Bucket, request: &Request) -> Answer {
    let mut saved = BTreeMap::new();
    for (key, digest) in &request.state {
        saved.insert(Key::new(key.0.clone())?, digest.parse().expect("a digest"));
    }
    let mut watch = bucket.resume_watch(request.prefix.0.clone(), saved);
    let mut events = Vec::new();
    while events.len() < request.events {
        let event = watch.next().await?;
        let values = Vec::from_iter(event.values.iter().map(|it| hex(&it.value)));
        events.push(json!({ "key": hex(event.key.as_bytes()), "values": values }));
    }
    let state = watch.state().iter().map(|(key, digest)| (hex(key.as_bytes()), digest.to_string()));
    Ok(json!({ "events": events, "state": Vec::from_iter(state) }))
}

async fn load(bucket: &Bucket, request: &Request) -> Answer {
    let (keys, is_put): (u64, bool) = (parse(&request.keys), request.kind == "put");
    let value = Bytes::from(vec![0; request.value_bytes]);
    let mut workers = JoinSet::new();
    for first in 0..request.in_flight as u64 {
        let numbers = (first..request.requests).step_by(request.in_flight);
        let (bucket, value) = (bucket.clone(), value.clone());
        workers.spawn(async move {
            for key in numbers.map(|number| format!("load/{}", number % keys)) {
                match is_put {
                    true => drop(bucket.put(key, value.clone()).send().await?),
                    false => drop(bucket.get(key).send().await?),
                }
            }
            Ok::<(), Failure>(())
        });
    }
    workers.join_all().await.into_iter().collect::<Result<(), Failure>>()?;
    Ok(json!({}))
}
