//! An in-memory model of values and uploads: one map shared by all nodes, without quorums.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use kvorum_protocol::message::{
    ArgumentKind, BatchGetDone, FinishUpload, GetDone, GetOutcome, GetRange, GetValue, Nothing,
    OpenUpload, PartHolders, PieceDone, Placed, PutFragment, PutPiece, RangeDone, Request,
    RequestError, Response, SealPart, Sealed, UploadedPart, UploadedParts, Uploads,
};
use kvorum_protocol::{
    Actor, Coding, ContentHash, Context, Dot, Key, Manifest, OperationId, Part, PartId, PartPlace,
    Replaces,
};
use kvorum_ring::{NodeId, PartitionId};

use super::put_done;

/// The values and uploads of one bucket.
#[derive(Debug)]
pub(crate) struct Model {
    coding: Coding,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Requests so far.
    asked: usize,
    /// The zero-based numbers of the requests whose responses are dropped.
    lost: BTreeSet<usize>,
    drawn: u64,
    /// The next piece is stored with a wrong byte.
    garbles: bool,
    values: BTreeMap<Key, Vec<GetValue>>,
    uploads: BTreeMap<Actor, Upload>,
    /// The stored pieces, by part id and piece index.
    pieces: BTreeMap<PartId, BTreeMap<u32, Bytes>>,
    /// The fragments received through the direct path.
    fragments: BTreeMap<(PartId, u32), BTreeMap<u8, Bytes>>,
}

/// The holder of each fragment index, the same for every part.
pub(crate) const HOLDERS: [NodeId; 6] =
    [NodeId(2), NodeId(3), NodeId(1), NodeId(2), NodeId(3), NodeId(1)];

#[derive(Debug)]
struct Upload {
    key: Key,
    parts: Vec<UploadedPart>,
    end: Option<End>,
}

#[derive(Debug)]
enum End {
    Value(OperationId, Manifest),
    Aborted,
}

type Answer = Result<Response, RequestError>;

impl Model {
    /// An empty model with this piece size.
    pub(crate) fn new(piece_bytes: u32) -> Model {
        Model { coding: Coding { data: 4, parity: 2, piece_bytes }, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Requests so far.
    pub(crate) fn asked(&self) -> usize {
        self.state().asked
    }

    /// Drops the response to the request with this zero-based number.
    pub(crate) fn lose(&self, request: usize) {
        self.state().lost.insert(request);
    }

    /// Corrupts the next piece that is stored.
    pub(crate) fn garble(&self) {
        self.state().garbles = true;
    }

    /// The total number of parts in open uploads.
    pub(crate) fn open_parts(&self) -> usize {
        let state = self.state();
        let open = state.uploads.values().filter(|upload| upload.end.is_none());
        open.map(|upload| upload.parts.len()).sum()
    }

    /// Forgets the bytes of the part with this number of every upload.
    pub(crate) fn lose_part(&self, number: usize) {
        let mut state = self.state();
        let lost: Vec<PartId> = state
            .uploads
            .values()
            .filter_map(|upload| Some(upload.parts.get(number)?.part.id))
            .collect();
        lost.iter().for_each(|part| drop(state.pieces.remove(part)));
    }

    /// Changes a byte of a stored part.
    pub(crate) fn damage(&self) {
        let mut state = self.state();
        let piece = state.pieces.values_mut().next_back().and_then(|part| part.get_mut(&0));
        let piece = piece.expect("there is one");
        let mut bytes = BytesMut::from(&piece[..]);
        bytes[0] ^= 1;
        *piece = bytes.freeze();
    }

    /// The answer; `None` when it is lost.
    pub(crate) fn answer(&self, request: Request) -> Option<Response> {
        let mut state = self.state();
        state.asked += 1;
        let number = state.asked - 1;
        let answer = state.answer(self.coding, request.bare());
        let answer = answer.unwrap_or_else(|error| Response::Error { error });
        let answer = match request {
            Request::InSession { session, .. } => {
                Response::InSession { session, response: Box::new(answer) }
            }
            _ => answer,
        };
        (!state.lost.contains(&number)).then_some(answer)
    }
}

fn holders() -> Response {
    Response::PartHolders(PartHolders { holders: HOLDERS.map(Some).to_vec() })
}

impl State {
    fn draw(&mut self) -> u64 {
        self.drawn += 1;
        self.drawn
    }

    /// The open uploads of keys with this prefix, sorted by key.
    fn listed(&self, prefix: &[u8]) -> Vec<OpenUpload> {
        let open = self.uploads.iter().filter(|(_, upload)| upload.end.is_none());
        let open = open.filter(|(_, upload)| upload.key.as_bytes().starts_with(prefix));
        let mut uploads: Vec<OpenUpload> = open
            .map(|(id, open)| OpenUpload { key: open.key.clone(), upload: *id, begun_ms: 0 })
            .collect();
        uploads.sort_by(|one, other| one.key.as_bytes().cmp(other.key.as_bytes()));
        uploads
    }

    fn answer(&mut self, coding: Coding, request: &Request) -> Answer {
        match request {
            Request::Put(put) => {
                let dot = Dot::new(Actor(self.draw()), 1);
                let value = put.value.clone();
                let value =
                    GetValue { expires_at_ms: put.expires_at_ms, ..GetValue::new(dot, value) };
                self.show(&put.key, value, &put.replaces);
                Ok(Response::Put(put_done(dot)))
            }
            Request::Get(get) => Ok(Response::Get(self.get(&get.key))),
            Request::GetStored(get) => Ok(Response::Stored(self.get(&get.key))),
            Request::BatchGet(batch) => {
                let outcomes = batch.keys.iter().map(|key| GetOutcome::Done(self.get(key)));
                Ok(Response::BatchGet(BatchGetDone { outcomes: outcomes.collect() }))
            }
            Request::Delete(delete) => {
                self.values.remove(&delete.key);
                Ok(Response::Put(put_done(Dot::new(Actor(self.draw()), 1))))
            }
            Request::BeginUpload(begin) => {
                let id = Actor(self.draw());
                let upload = Upload { key: begin.key.clone(), parts: Vec::new(), end: None };
                self.uploads.insert(id, upload);
                Ok(Response::Put(put_done(Dot::new(id, 1))))
            }
            Request::PlacePart(place) => {
                self.open(place.upload)?;
                let id = PartId(self.draw());
                self.pieces.insert(id, BTreeMap::new());
                let (number, partition) = (place.number, PartitionId(0));
                let holders = HOLDERS.to_vec();
                let place = PartPlace { id, number, partition, coding, holders };
                Ok(Response::Placed(Placed { place }))
            }
            Request::PutPiece(piece) => self.put_piece(piece),
            Request::PutFragment(fragment) => self.put_fragment(fragment),
            Request::LocatePart(_) => Ok(holders()),
            Request::SealPart(seal) => self.seal(seal),
            Request::UploadedParts(upload) => {
                let parts = self.open(upload.upload)?.parts.clone();
                Ok(Response::UploadedParts(UploadedParts { parts }))
            }
            Request::TakeParts(take) => {
                let mut parts = self.open(take.from)?.parts.clone();
                let upload = self.open(take.upload)?;
                upload.parts.append(&mut parts);
                let parts = upload.parts.clone();
                Ok(Response::UploadedParts(UploadedParts { parts }))
            }
            Request::DiscardParts(upload) => {
                self.open(upload.upload)?.parts.clear();
                Ok(Response::Done(Nothing {}))
            }
            Request::FinishUpload(finish) => self.finish(finish),
            Request::AbortUpload(upload) => {
                let known = self.uploads.get_mut(&upload.upload);
                match known.ok_or(RequestError::NoSuchUpload)?.end.get_or_insert(End::Aborted) {
                    End::Aborted => {}
                    End::Value(..) => return Err(RequestError::NoSuchUpload),
                }
                Ok(Response::Put(put_done(Dot::new(upload.upload, 1))))
            }
            Request::GetRange(range) => self.range(range),
            Request::Uploads(list) => {
                let uploads = self.listed(&list.prefix);
                Ok(Response::Uploads(Uploads { uploads, next: None, uncovered: Vec::new() }))
            }
            _ => Err(RequestError::InvalidArgument { argument: ArgumentKind::UnknownRequest }),
        }
    }

    fn get(&self, key: &Key) -> GetDone {
        GetDone {
            values: self.values.get(key).cloned().unwrap_or_default(),
            context: None,
            complete: true,
            owners: 2,
            fallbacks: 0,
            needed: 2,
        }
    }

    fn open(&mut self, id: Actor) -> Result<&mut Upload, RequestError> {
        let open = self.uploads.get_mut(&id).filter(|upload| upload.end.is_none());
        open.ok_or(RequestError::NoSuchUpload)
    }

    fn show(&mut self, key: &Key, value: GetValue, replaces: &Replaces<Context>) {
        let values = self.values.entry(key.clone()).or_default();
        if *replaces != Replaces::Nothing {
            values.clear();
        }
        values.push(value);
    }

    fn put_piece(&mut self, piece: &PutPiece) -> Answer {
        self.open(piece.upload)?;
        // Copy the bytes, because a slice would keep the whole frame in memory.
        let mut bytes = BytesMut::from(&piece.bytes[..]);
        bytes[0] ^= u8::from(std::mem::take(&mut self.garbles));
        let hash = ContentHash::of_piece(&bytes);
        let stored = self.pieces.get_mut(&piece.place.id).ok_or(RequestError::NoSuchUpload)?;
        stored.insert(piece.piece, bytes.freeze());
        Ok(Response::Piece(PieceDone { hash }))
    }

    /// Stores a piece once all of its fragments have arrived. Decodes it from the last k, so that wrong parity is detected.
    fn put_fragment(&mut self, fragment: &PutFragment) -> Answer {
        let PutFragment { place: PartPlace { id, coding, .. }, piece, .. } = *fragment;
        self.open(fragment.upload)?;
        let came = self.fragments.entry((id, piece)).or_default();
        came.insert(fragment.index, Bytes::copy_from_slice(&fragment.bytes));
        if came.len() == coding.fragments() {
            let last: Vec<_> =
                std::mem::take(came).into_iter().skip(coding.parity.into()).collect();
            let mut bytes = coding.restore(&last).expect("enough").concat();
            bytes.truncate(fragment.piece_length as usize);
            assert_eq!(ContentHash::of_piece(&bytes), fragment.piece_hash);
            self.pieces.get_mut(&id).ok_or(RequestError::NoSuchUpload)?.insert(piece, bytes.into());
        }
        Ok(Response::Done(Nothing {}))
    }

    fn seal(&mut self, seal: &SealPart) -> Answer {
        let SealPart { place, length, .. } = seal;
        let misfit = RequestError::InvalidArgument { argument: ArgumentKind::Part };
        let pieces = self.pieces.get(&place.id).ok_or(misfit.clone())?;
        let wanted = (0..place.coding.pieces(*length))
            .map(|piece| (piece, place.coding.piece_length(*length, piece) as usize));
        let there = pieces.iter().map(|(piece, bytes)| (*piece, bytes.len()));
        if !there.eq(wanted) {
            return Err(misfit);
        }
        let hashes: Vec<ContentHash> =
            pieces.values().map(|piece| ContentHash::of_piece(piece)).collect();
        let hash = ContentHash::of_part(&hashes);
        let PartPlace { id, number, partition, coding, .. } = *place;
        let part = Part { id, partition, coding, length: *length, hash };
        let parts = &mut self.open(seal.upload)?.parts;
        if !parts.iter().any(|known| known.part == part) {
            parts.push(UploadedPart { number, part });
            parts.sort_by_key(|part| part.number);
        }
        Ok(Response::Sealed(Sealed { part }))
    }

    fn finish(&mut self, finish: &FinishUpload) -> Answer {
        let dot = Dot::new(finish.upload, 2);
        let manifest = Manifest { parts: finish.parts.clone() };
        let same = |known: &Manifest| {
            let content = |part: &Part| (part.length, part.hash);
            known.parts.iter().map(content).eq(manifest.parts.iter().map(content))
        };
        match self.uploads.get(&finish.upload).and_then(|upload| upload.end.as_ref()) {
            Some(End::Value(operation, value))
                if *operation == finish.options.operation || same(value) =>
            {
                return Ok(Response::Put(put_done(dot)));
            }
            _ => {}
        }
        let applied = |upload: &Upload| matches!(&upload.end, Some(End::Value(operation, _)) if *operation == finish.options.operation);
        if let Some((earlier, _)) = self.uploads.iter().find(|(_, upload)| applied(upload)) {
            return Ok(Response::Put(put_done(Dot::new(*earlier, 2))));
        }
        self.open(finish.upload)?;
        let numbered = finish.parts.iter().zip(0..);
        let missing = numbered.filter(|(part, _)| !self.pieces.contains_key(&part.id));
        let numbers: Vec<u32> = missing.map(|(_, number)| number).collect();
        if !numbers.is_empty() {
            return Err(RequestError::PartsMissing { numbers });
        }
        let end = End::Value(finish.options.operation, manifest.clone());
        self.open(finish.upload)?.end = Some(end);
        let large = Some(manifest);
        let expires_at_ms = finish.expires_at_ms;
        let value = GetValue { expires_at_ms, large, ..GetValue::new(dot, Bytes::new()) };
        self.show(&finish.key, value, &finish.replaces);
        Ok(Response::Put(put_done(dot)))
    }

    fn range(&self, range: &GetRange) -> Answer {
        let mut values = self.values.get(&range.key).into_iter().flatten();
        if !values.any(|value| value.dot.actor == range.upload) {
            return Err(RequestError::Replaced);
        }
        let pieces = self.pieces.get(&range.part.id).ok_or(RequestError::Damaged)?;
        let piece_bytes = range.part.coding.piece_bytes;
        let (piece, from) = (range.offset / piece_bytes, (range.offset % piece_bytes) as usize);
        let bytes = pieces[&piece].slice(from..from + range.length as usize);
        Ok(Response::Range(RangeDone { bytes }))
    }
}
