//! Parts of large values, one fragment of each, and a node that holds fragments on a simulated disk.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::{Actor, Coding, ContentHash, PartId};
use kvorum_ring::PartitionId;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    Files, FragmentDone, FragmentError, FragmentHead, FragmentJob, FragmentName, FragmentOptions,
    FragmentWorker, SealedFragment, open_fragments,
};

use super::history::Rng;
use super::key;

/// Small pieces, whose fragments have one cell.
pub(crate) const SMALL: Coding = Coding { data: 2, parity: 1, piece_bytes: 1_000 };

/// No reserved space, and limits that a short test reaches.
pub(crate) const NARROW: FragmentOptions =
    FragmentOptions { kept_free_bytes: 0, unsynced_bytes: 700, open_files: 1 };

/// A part, and which fragment of it is stored.
#[derive(Clone)]
pub(crate) struct Part {
    pub(crate) head: Arc<FragmentHead>,
    pieces: Vec<Bytes>,
    pub(crate) length: u32,
}

impl Part {
    /// A part of the given size. `number` determines its id, its contents and the fragment index.
    pub(crate) fn new(number: u32, coding: Coding, length: u32) -> Part {
        let mut rng = Rng(u64::from(number) + 1);
        let bytes: Vec<u8> = (0..length).map(|_| rng.below(256) as u8).collect();
        let pieces = bytes.chunks(coding.piece_bytes as usize).map(Bytes::copy_from_slice);
        let head = FragmentHead {
            key: key("k"),
            upload: Actor(7),
            part: PartId(100 + u64::from(number)),
            number,
            partition: PartitionId(3),
            coding,
            index: (number as usize % coding.fragments()) as u8,
        };
        Part { head: Arc::new(head), pieces: pieces.collect(), length }
    }

    /// A part of another key for each `number`.
    pub(crate) fn of_key(number: u32, coding: Coding, length: u32) -> Part {
        let part = Part::new(number, coding, length);
        let head =
            FragmentHead { key: key(&format!("k{number}")), ..FragmentHead::clone(&part.head) };
        Part { head: Arc::new(head), ..part }
    }

    pub(crate) fn name(&self) -> FragmentName {
        self.head.name()
    }

    pub(crate) fn pieces(&self) -> u32 {
        self.pieces.len() as u32
    }

    /// The stored fragment of a piece.
    pub(crate) fn fragment(&self, piece: u32) -> Bytes {
        let mut fragments = self.head.coding.encode(&self.pieces[piece as usize]);
        fragments.swap_remove(usize::from(self.head.index))
    }

    pub(crate) fn write(&self, piece: u32) -> FragmentJob {
        let content = &self.pieces[piece as usize];
        FragmentJob::Write {
            starts_over: false,
            head: Arc::clone(&self.head),
            piece,
            piece_length: content.len() as u32,
            piece_hash: ContentHash::of_piece(content),
            bytes: self.fragment(piece),
        }
    }

    pub(crate) fn seal(&self) -> FragmentJob {
        FragmentJob::Seal { name: self.name(), length: self.length }
    }

    /// A job that reads the whole fragment of a piece.
    pub(crate) fn read(&self, piece: u32) -> FragmentJob {
        let length = self.fragment(piece).len() as u32;
        FragmentJob::Read { name: self.name(), piece, offset: 0, length, unverified: false }
    }

    pub(crate) fn sealed(&self) -> SealedFragment {
        let hashes: Vec<_> = self.pieces.iter().map(|piece| ContentHash::of_piece(piece)).collect();
        let (head, length) = ((*self.head).clone(), self.length);
        SealedFragment { head, length, hash: ContentHash::of_part(&hashes) }
    }
}

/// A node that holds fragments.
pub(crate) struct Holder<F: Files = SimFiles> {
    pub(crate) worker: FragmentWorker<F>,
    /// The sealed fragments found at startup.
    pub(crate) found: Vec<FragmentName>,
}

impl<F: Files> Holder<F> {
    pub(crate) fn start(files: F, options: FragmentOptions) -> Holder<F> {
        let found = open_fragments(&files).expect("a start meets no fault");
        Holder { worker: FragmentWorker::new(Arc::new(files), options), found }
    }

    pub(crate) fn run(&mut self, job: FragmentJob) -> FragmentDone {
        self.worker.run(job)
    }

    /// Writes all pieces, from the last to the first, and seals.
    pub(crate) fn store(&mut self, part: &Part) -> Result<(), FragmentError> {
        for piece in (0..part.pieces()).rev() {
            match self.run(part.write(piece)) {
                FragmentDone::Written => {}
                FragmentDone::Failed(error) => return Err(error),
                done => panic!("a write answers {done:?}"),
            }
        }
        match self.run(part.seal()) {
            FragmentDone::Sealed(sealed) => assert_eq!(sealed, part.sealed()),
            FragmentDone::Failed(error) => return Err(error),
            done => panic!("a seal answers {done:?}"),
        }
        Ok(())
    }

    pub(crate) fn scrub(&mut self, part: &Part) -> FragmentDone {
        self.run(FragmentJob::Scrub { name: part.name() })
    }

    pub(crate) fn describe(&mut self, part: &Part) -> Result<SealedFragment, FragmentError> {
        match self.run(FragmentJob::Describe { names: vec![part.name()] }) {
            FragmentDone::Described(mut described) => described.remove(0).1,
            done => panic!("a question for heads answers {done:?}"),
        }
    }

    /// Checks that the part's fragment is complete and intact.
    pub(crate) fn check(&mut self, part: &Part) -> Result<(), String> {
        let sealed = self.describe(part);
        if sealed != Ok(part.sealed()) {
            return Err(format!("{} is {sealed:?}", part.name()));
        }
        for piece in 0..part.pieces() {
            let read = self.run(part.read(piece));
            if read != FragmentDone::Read(part.fragment(piece)) {
                return Err(format!("piece {piece} of {} reads {read:?}", part.name()));
            }
        }
        match self.scrub(part) {
            FragmentDone::Sound { .. } => Ok(()),
            done => Err(format!("a scrub of {} says {done:?}", part.name())),
        }
    }
}
