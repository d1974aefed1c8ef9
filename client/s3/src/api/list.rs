//! Lists objects, versions and multipart uploads. A native page can be short, so one S3 page may take several.

use std::collections::VecDeque;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use kvorum_client::Bucket;
use kvorum_client::bucket::ListRequest;
use kvorum_client::pages::Pages;
use kvorum_protocol::Key;
use kvorum_protocol::message::{KeyVersion, KeyVersions};
use s3s::dto::{self, CommonPrefix, EncodingType};
use s3s::{S3Result, s3_error};

use super::multipart;
use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::error::{require, translate};
use crate::xml::is_forbidden;
use crate::{limits, object};

/// A native listing, one key at a time. A common prefix is a key without versions.
pub(crate) struct Scan {
    request: ListRequest,
    history: bool,
    limit: usize,
    ready: VecDeque<KeyVersions>,
    pages: Pages,
}

impl Scan {
    /// All keys with a prefix.
    pub(crate) fn new(keys: &Bucket, prefix: &str, history: bool) -> Scan {
        Scan {
            request: keys.list(prefix.to_owned()),
            history,
            limit: limits::PAGE,
            ready: VecDeque::new(),
            pages: Pages::new(),
        }
    }

    /// Begins after `marker`, and expects that `most` keys are wanted.
    pub(super) fn after(mut self, marker: &str, most: usize) -> S3Result<Scan> {
        if !marker.is_empty() {
            let key = Key::new(marker.to_owned())
                .map_err(|_| s3_error!(InvalidArgument, "The marker is too long."))?;
            self.pages = Pages::resume(Some(key));
        }
        Ok(Scan { limit: (most + 1).min(limits::PAGE), ..self })
    }

    pub(crate) async fn next(&mut self) -> S3Result<Option<KeyVersions>> {
        self.fetch().await?;
        Ok(self.ready.pop_front())
    }

    /// The lowest next key of several listings.
    async fn next_of(scans: &mut [Scan]) -> S3Result<Option<KeyVersions>> {
        for scan in &mut *scans {
            scan.fetch().await?;
        }
        let unfinished = scans.iter_mut().filter(|it| !it.ready.is_empty());
        let lowest = unfinished.min_by(|left, right| left.ready[0].key.cmp(&right.ready[0].key));
        Ok(lowest.and_then(|it| it.ready.pop_front()))
    }

    /// Fetches pages until a key is ready, or the listing has ended.
    async fn fetch(&mut self) -> S3Result<()> {
        while self.ready.is_empty() {
            let request = self.request.clone().limit(self.limit as u32);
            let fetch = |after| request.resume(after).send_versions(self.history);
            let Some(reply) = self.pages.next(fetch).await.map_err(translate)? else { break };
            let page = reply.answer;
            self.ready.extend(page.items);
            for key in page.prefixes {
                self.ready.push_back(KeyVersions { key, versions: Vec::new() });
            }
            self.ready.make_contiguous().sort_by(|left, right| left.key.cmp(&right.key));
            // Nodes of older releases count tombstones, which larger pages skip faster.
            self.limit = (8 * self.limit).min(limits::PAGE);
        }
        Ok(())
    }
}

pub(super) fn page_size(asked: Option<i32>) -> S3Result<usize> {
    require!(
        asked.is_none_or(|it| it >= 0),
        InvalidArgument,
        "The size of a page cannot be negative."
    );
    Ok(asked.map_or(limits::PAGE, |it| limits::PAGE.min(it as usize)))
}

/// The parameters that all listings have.
struct Query {
    bucket: S3Bucket,
    prefix: String,
    delimiter: Option<String>,
    most: usize,
    is_encoded: bool,
}

/// An entry of a page.
struct Entry<T> {
    /// A key or a common prefix.
    name: String,
    /// `None` for a common prefix.
    item: Option<T>,
}

impl<T> Entry<T> {
    fn of(key: &str, item: T) -> Entry<T> {
        Entry { name: key.to_owned(), item: Some(item) }
    }

    fn common_prefix(prefix: &str) -> Entry<T> {
        Entry { name: prefix.to_owned(), item: None }
    }
}

struct ListedVersion {
    version: KeyVersion,
    is_latest: bool,
}

struct ListedUpload {
    id: String,
    begun_ms: u64,
}

/// The entries for all versions of a key, which are given newest first.
fn entries_of(key: &str, versions: Vec<KeyVersion>) -> impl Iterator<Item = Entry<ListedVersion>> {
    let entry =
        move |(age, version)| Entry::of(key, ListedVersion { version, is_latest: age == 0 });
    versions.into_iter().enumerate().map(entry)
}

macro_rules! query {
    ($call:ident, $input:ident, $most:ident, $need:path) => {{
        let prefix = $input.prefix.unwrap_or_default();
        let encoding = $input.encoding_type.as_ref();
        require!(
            encoding.is_none_or(|it| it.as_str() == EncodingType::URL),
            InvalidArgument,
            "The only encoding type is `url`."
        );
        let bucket = $call.bucket(&$input.bucket, $need(&prefix)).await?;
        let delimiter = $input.delimiter.filter(|it| !it.is_empty());
        Query {
            bucket,
            prefix,
            delimiter,
            most: page_size($input.$most)?,
            is_encoded: encoding.is_some(),
        }
    }};
}

impl Query {
    fn encode(&self, text: &str) -> String {
        match self.is_encoded {
            true => object::url_encoded(text),
            false => text.to_owned(),
        }
    }

    /// The prefix as ListObjects repeats it. The SDK for Java decodes it for its next request, but boto3 does not decode it. So only the
    /// characters that need it are encoded.
    fn prefix_for_v1(&self) -> String {
        if !self.is_encoded {
            return self.prefix.replace(is_forbidden, "\u{FFFD}");
        }
        let mut prefix = String::new();
        for character in self.prefix.chars() {
            if matches!(character, '%' | '+') || is_forbidden(character) {
                prefix += &object::url_encoded(&character.to_string());
            } else {
                prefix.push(character);
            }
        }
        prefix
    }

    /// The common prefix into which a key is rolled up.
    fn prefix_of<'a>(&self, key: &'a str) -> Option<&'a str> {
        let delimiter = self.delimiter.as_deref()?;
        let at = key.strip_prefix(&self.prefix)?.find(delimiter)?;
        Some(&key[..self.prefix.len() + at + delimiter.len()])
    }

    /// Estimates how many more keys fill a page of versions, which has so many `entries` from so many `keys`.
    fn histories_needed(&self, entries: usize, keys: usize) -> usize {
        let missing = self.most + 1 - entries;
        if keys == 0 {
            return missing.min(limits::FIRST_HISTORIES);
        }
        let versions_per_key = (entries / keys).max(1);
        missing.div_ceil(versions_per_key).min(limits::PAGE)
    }

    /// Fills a page with the entries after `marker`. Returns whether it is truncated.
    async fn fill(
        &self,
        page: &mut Vec<Entry<ListedVersion>>,
        marker: &str,
        history: bool,
    ) -> S3Result<bool> {
        // A marker within a common prefix skips all of that prefix.
        let after = self.prefix_of(marker).unwrap_or(marker);
        let mut scan =
            Scan::new(&self.bucket.keys, &self.prefix, history).after(after, self.most)?;
        scan.request = scan.request.delimiter(self.delimiter.clone().unwrap_or_default());
        let mut keys = 0;
        while self.most > 0 && page.len() <= self.most {
            if history {
                scan.limit = self.histories_needed(page.len(), keys);
            }
            keys += 1;
            if page.len() == limits::PAGE && scan.ready.is_empty() {
                // Making sure would take another native page. At worst, the client's next page is empty.
                return Ok(scan.pages.has_more());
            }
            let Some(KeyVersions { key, mut versions }) = scan.next().await? else { break };
            let Some(name) = object::name(&key) else { continue };
            if !self.bucket.is_consensus() {
                versions = Vec::from_iter(object::newest(versions.into_iter().map(|it| it.value)));
            }
            if versions.is_empty() {
                page.push(Entry::common_prefix(name));
            } else {
                page.extend(entries_of(name, versions));
            }
        }
        let is_truncated = page.len() > self.most && self.most > 0;
        page.truncate(self.most);
        Ok(is_truncated)
    }

    fn prefixes<T>(&self, page: &[Entry<T>]) -> Option<Vec<CommonPrefix>> {
        let prefixes = page.iter().filter(|entry| entry.item.is_none());
        Some(
            prefixes.map(|entry| CommonPrefix { prefix: Some(self.encode(&entry.name)) }).collect(),
        )
    }

    fn objects(&self, page: &[Entry<ListedVersion>], has_owner: bool) -> Option<Vec<dto::Object>> {
        let mut objects = Vec::new();
        for entry in page {
            let Some(listed) = &entry.item else { continue };
            let value = &listed.version.value;
            objects.push(dto::Object {
                e_tag: Some(object::etag(value)),
                key: Some(self.encode(&entry.name)),
                last_modified: Some(object::modified(value)),
                owner: if has_owner { object::owner() } else { None },
                size: Some(value.size() as i64),
                storage_class: Some(dto::ObjectStorageClass::from_static("STANDARD")),
                ..Default::default()
            });
        }
        Some(objects)
    }

    /// The listings of the bucket's open uploads after a key and an upload id. A record's name is the key, a zero, and the id in hex digits.
    fn upload_scans(
        &self,
        call: &Call,
        (marker, id): (&str, &str),
        is_public: bool,
    ) -> S3Result<Vec<Scan>> {
        // The nodes can roll up the records unless the delimiter can match after the key, or the caller may not see all of them.
        let can_follow_key = |character: char| character == '\0' || character.is_ascii_hexdigit();
        let delimiter = self.delimiter.clone();
        let delimiter = delimiter.filter(|it| !is_public && !it.ends_with(can_follow_key));
        let start = multipart::open_prefix(&self.bucket);
        let after = match self.prefix_of(marker) {
            Some(prefix) if delimiter.is_some() => format!("{start}{prefix}"),
            // `~` is above all hex digits, so it skips all uploads of the marker's key.
            _ if id.is_empty() => format!("{start}{marker}\0~"),
            _ => format!("{start}{marker}\0{id}"),
        };
        let mut scans = Vec::new();
        for state in call.gateway.catalog.upload_states(&self.bucket) {
            let mut scan = Scan::new(state, &format!("{start}{}", self.prefix), false);
            scan.request = scan.request.delimiter(delimiter.clone().unwrap_or_default());
            scans.push(scan.after(&after, self.most)?);
        }
        Ok(scans)
    }

    /// Where the next page begins. Unlike `null`, a revision still has a place in the history once the client has removed its version.
    fn marker_after(&self, version: &KeyVersion) -> String {
        match self.bucket.is_consensus() {
            true => object::dot_id(version.value.dot),
            false => object::version_id(version),
        }
    }

    /// The versions of `key` that are older than the one with this id, which may have been removed.
    async fn older_versions(&self, key: &str, id: &str) -> S3Result<Vec<Entry<ListedVersion>>> {
        require!(!key.is_empty(), InvalidArgument, "A version-id marker needs a key marker.");
        let revision = object::revision_in(id)?;
        if !self.bucket.is_consensus()
            || !key.starts_with(&self.prefix)
            || self.prefix_of(key).is_some()
        {
            return Ok(Vec::new());
        }
        let read = self.bucket.keys.versions(key.to_owned(), None).await.map_err(translate)?;
        let versions = read.answer.versions;
        let revision = revision.or(versions.iter().find(|it| it.is_null).map(KeyVersion::revision));
        // The place of a removed null version is unknown. Repeating the newest versions could make a script remove them as old ones.
        let Some(revision) = revision else { return Ok(Vec::new()) };
        let newer = versions.iter().take_while(|it| it.revision() >= revision).count();
        Ok(entries_of(key, versions).skip(newer).collect())
    }
}

pub(super) async fn list_objects(
    call: Call,
    input: dto::ListObjectsInput,
) -> S3Result<dto::ListObjectsOutput> {
    let query = query!(call, input, max_keys, Need::List);
    let marker = input.marker.unwrap_or_default();
    let mut page = Vec::new();
    let is_truncated = query.fill(&mut page, &marker, false).await?;
    // Amazon sends it only with a delimiter. Without one, MinIO's JavaScript SDK would use it without decoding it.
    let is_usable = |name: &&String| query.delimiter.is_some() || query.encode(name) == **name;
    let next_marker = page.last().map(|it| &it.name).filter(|_| is_truncated).filter(is_usable);
    Ok(dto::ListObjectsOutput {
        common_prefixes: query.prefixes(&page),
        contents: query.objects(&page, true),
        delimiter: query.delimiter.as_ref().map(|it| query.encode(it)),
        encoding_type: input.encoding_type,
        is_truncated: Some(is_truncated),
        marker: Some(query.encode(&marker)),
        max_keys: input.max_keys.or(Some(query.most as i32)),
        name: Some(input.bucket),
        next_marker: next_marker.map(|name| query.encode(name)),
        prefix: Some(query.prefix_for_v1()),
        ..Default::default()
    })
}

pub(super) async fn list_objects_v2(
    call: Call,
    input: dto::ListObjectsV2Input,
) -> S3Result<dto::ListObjectsV2Output> {
    let query = query!(call, input, max_keys, Need::List);
    let mut page = Vec::new();
    let marker = match input.continuation_token.as_ref().filter(|it| !it.is_empty()) {
        Some(token) => BASE64.decode(token).ok().and_then(|it| String::from_utf8(it).ok()),
        None => Some(input.start_after.clone().unwrap_or_default()),
    };
    let marker =
        marker.ok_or_else(|| s3_error!(InvalidArgument, "The continuation token is invalid."))?;
    let is_truncated = query.fill(&mut page, &marker, false).await?;
    Ok(dto::ListObjectsV2Output {
        common_prefixes: query.prefixes(&page),
        contents: query.objects(&page, input.fetch_owner == Some(true)),
        continuation_token: input.continuation_token,
        delimiter: query.delimiter.as_ref().map(|it| query.encode(it)),
        encoding_type: input.encoding_type,
        is_truncated: Some(is_truncated),
        key_count: Some(page.len() as i32),
        max_keys: input.max_keys.or(Some(query.most as i32)),
        name: Some(input.bucket),
        next_continuation_token: page
            .last()
            .filter(|_| is_truncated)
            .map(|it| BASE64.encode(&it.name)),
        prefix: Some(query.encode(&query.prefix)),
        start_after: input.start_after.map(|it| query.encode(&it)),
        ..Default::default()
    })
}

pub(super) async fn list_object_versions(
    call: Call,
    input: dto::ListObjectVersionsInput,
) -> S3Result<dto::ListObjectVersionsOutput> {
    let query = query!(call, input, max_keys, Need::ListVersions);
    let marker = input.key_marker.unwrap_or_default();
    let id = input.version_id_marker.unwrap_or_default();
    let mut page =
        if id.is_empty() { Vec::new() } else { query.older_versions(&marker, &id).await? };
    let is_truncated = query.fill(&mut page, &marker, true).await?;
    let last = if is_truncated { page.last() } else { None };
    let last_version = last.and_then(|entry| entry.item.as_ref());
    let mut versions = Vec::new();
    let mut markers = Vec::new();
    for Entry { name, item } in &page {
        let Some(ListedVersion { version, is_latest }) = item else { continue };
        call.tracked.lock().listed_markers.push(version.is_marker);
        let key = Some(query.encode(name));
        let is_latest = Some(*is_latest);
        let owner = object::owner();
        let last_modified = Some(object::modified(&version.value));
        let version_id = Some(object::version_id(version));
        match version.is_marker {
            true => markers.push(dto::DeleteMarkerEntry {
                is_latest,
                key,
                last_modified,
                owner,
                version_id,
            }),
            false => versions.push(dto::ObjectVersion {
                e_tag: Some(object::etag(&version.value)),
                size: Some(version.value.size() as i64),
                storage_class: Some(dto::ObjectVersionStorageClass::from_static("STANDARD")),
                is_latest,
                key,
                last_modified,
                owner,
                version_id,
                ..Default::default()
            }),
        }
    }
    Ok(dto::ListObjectVersionsOutput {
        common_prefixes: query.prefixes(&page),
        delete_markers: Some(markers),
        delimiter: query.delimiter.as_ref().map(|it| query.encode(it)),
        encoding_type: input.encoding_type,
        is_truncated: Some(is_truncated),
        key_marker: Some(query.encode(&marker)),
        max_keys: Some(query.most as i32),
        name: Some(input.bucket),
        next_key_marker: last.map(|it| query.encode(&it.name)),
        next_version_id_marker: last_version.map(|it| query.marker_after(&it.version)),
        prefix: Some(query.encode(&query.prefix)),
        version_id_marker: Some(id),
        versions: Some(versions),
        ..Default::default()
    })
}

pub(super) async fn list_multipart_uploads(
    call: Call,
    input: dto::ListMultipartUploadsInput,
) -> S3Result<dto::ListMultipartUploadsOutput> {
    call.gateway.catalog.confirm_bucket(&input.bucket).await?;
    let query = query!(call, input, max_uploads, Need::List);
    let marker = input.key_marker.unwrap_or_default();
    let start = multipart::open_prefix(&query.bucket);
    let id = input.upload_id_marker.unwrap_or_default();
    let is_public = !call.is_granted_to_key(&input.bucket, Need::List(&query.prefix));
    let mut scans = query.upload_scans(&call, (&marker, &id), is_public)?;
    let mut page: Vec<Entry<ListedUpload>> = Vec::new();
    while page.len() <= query.most
        && let Some(record) = Scan::next_of(&mut scans).await?
    {
        let previous = page.last().map_or(&marker, |entry| &entry.name);
        if record.versions.is_empty() {
            let prefix = object::name(&record.key).and_then(|name| name.strip_prefix(&start));
            let is_new = |prefix: &&str| *prefix > previous.as_str();
            page.extend(prefix.filter(is_new).map(Entry::common_prefix));
            continue;
        }
        let Some((key, id, begun_ms)) = multipart::listed(&query.bucket, &record) else { continue };
        let may_use = |it: &KeyVersion| multipart::may_use(&call, &query.bucket, key, &it.value);
        if is_public && !record.versions.iter().any(may_use) {
            continue;
        }
        match query.prefix_of(key) {
            // This page or an earlier one has the prefix already.
            Some(prefix) if prefix <= previous.as_str() => {}
            Some(prefix) => page.push(Entry::common_prefix(prefix)),
            None => page.push(Entry::of(key, ListedUpload { id: id.to_owned(), begun_ms })),
        }
    }
    let is_truncated = page.len() > query.most && query.most > 0;
    page.truncate(query.most);
    let mut uploads = Vec::new();
    for Entry { name, item } in &page {
        let Some(upload) = item else { continue };
        uploads.push(dto::MultipartUpload {
            initiated: Some(object::timestamp(upload.begun_ms)),
            initiator: multipart::initiator(),
            key: Some(query.encode(name)),
            owner: object::owner(),
            storage_class: Some(dto::StorageClass::from_static("STANDARD")),
            upload_id: Some(upload.id.clone()),
            ..Default::default()
        });
    }
    let last_upload = page.last().and_then(|entry| entry.item.as_ref());
    Ok(dto::ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        common_prefixes: query.prefixes(&page),
        delimiter: query.delimiter.as_ref().map(|it| query.encode(it)),
        encoding_type: input.encoding_type,
        is_truncated: Some(is_truncated),
        key_marker: Some(query.encode(&marker)),
        max_uploads: Some(query.most as i32),
        next_key_marker: page.last().map(|it| query.encode(&it.name)),
        next_upload_id_marker: last_upload.map(|it| it.id.clone()),
        prefix: Some(query.encode(&query.prefix)),
        upload_id_marker: Some(id),
        uploads: Some(uploads),
        ..Default::default()
    })
}
