//! Fuzz targets for fragment files: their names, and blocks with arbitrary contents but valid checksums.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::codec::{DecodeError, Reader, Wire, Writer};
use kvorum_protocol::limits::CELL_BYTES;
use kvorum_protocol::{Actor, Coding, ContentHash, Key, PartId, RecordKey};
use kvorum_ring::{ClassId, PartitionId};

use super::format::{BLOCK_BYTES, Checked, HEAD_BYTES, is_storable, trailer_place};
use super::{
    FragmentDone, FragmentError, FragmentHead, FragmentJob, FragmentName, FragmentOptions,
    FragmentWorker,
};
use crate::files::Files;
use crate::fuzz::Target;
use crate::limits::FRAGMENT_CELLS;
use crate::sim_files::SimFiles;

const CODING: Coding = Coding { data: 2, parity: 1, piece_bytes: 100 };

/// The length of the part, which has one piece.
const LENGTH: u32 = 60;

fn head() -> FragmentHead {
    let (bucket, key, partition) = ("b".parse().unwrap(), Key::new("k").unwrap(), PartitionId(3));
    let key = RecordKey::hashed(ClassId(0), partition, bucket, key);
    let (upload, part) = (Actor(7), PartId(8));
    FragmentHead { key, upload, part, number: 0, partition, coding: CODING, index: 1 }
}

#[test]
fn fuzz_fragment_names() {
    Target::new([head().name().to_string()]).run_on_text(|name| {
        FragmentName::parse(name).map(|read| assert_eq!(read.to_string(), name))
    });
}

/// One value of any type, as it is encoded.
struct Raw(Bytes);

impl Wire for Raw {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.encoded(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<Raw, DecodeError> {
        reader.skip().map(|()| Raw(reader.slice_from(0)))
    }
}

fn worker(files: &SimFiles) -> FragmentWorker<SimFiles> {
    let options = FragmentOptions { kept_free_bytes: 0, ..FragmentOptions::default() };
    FragmentWorker::new(Arc::new(files.clone()), options)
}

/// An input is a block number and that block's contents. It replaces the head or piece header (before or after sealing), or the trailer.
#[test]
fn fuzz_fragment_blocks() {
    let (name, bytes, sealed) = (head().name(), Bytes::from(vec![5; 30]), SimFiles::new());
    let (head, piece_hash) = (Arc::new(head()), ContentHash([6; 16]));
    let write = FragmentJob::Write {
        starts_over: false,
        head,
        piece: 0,
        piece_length: LENGTH,
        piece_hash,
        bytes: bytes.clone(),
    };
    let seal = FragmentJob::Seal { name, length: LENGTH };
    assert_eq!(worker(&sealed).run(write.clone()), FragmentDone::Written);
    let unsealed = sealed.snapshot();
    assert!(matches!(worker(&sealed).run(seal.clone()), FragmentDone::Sealed(_)));
    let blocks = [
        (&unsealed, name.unsealed(), 0, HEAD_BYTES),
        (&unsealed, name.unsealed(), HEAD_BYTES, BLOCK_BYTES),
        (&sealed, name.to_string(), 0, HEAD_BYTES),
        (&sealed, name.to_string(), HEAD_BYTES, BLOCK_BYTES),
        (&sealed, name.to_string(), trailer_place(&CODING, LENGTH), BLOCK_BYTES),
    ];
    let open = |files: &SimFiles, file: &str| Checked::new(files.open(file).unwrap(), &name);
    let samples = (0..).zip(&blocks).map(|(number, (files, file, place, size))| {
        let Raw(held) = open(files, file).read_block(*place, *size).unwrap().unwrap();
        [&[number], &held[..]].concat()
    });
    // A head may claim up to the maximum fragment length, and a read allocates that much.
    Target::new(samples).rounds(300).memory(2 * FRAGMENT_CELLS * CELL_BYTES).run(|input| {
        let (number, held) = input.split_first().filter(|(_, held)| held.len() < 4_000)?;
        let (files, file, place, size) = blocks.get(usize::from(*number))?;
        let files = files.snapshot();
        open(&files, file).write_block(*place, *size, &Raw(held.to_vec().into())).unwrap();
        let mut worker = worker(&files);
        worker.run(write.clone());
        worker.run(seal.clone());
        let scrubbed = worker.run(FragmentJob::Scrub { name });
        let exported = worker.run(FragmentJob::Export { name, piece: 0 });
        let FragmentDone::Exported { head, bytes: read, .. } = exported else { return None };
        assert!(is_storable(&head) && read == bytes, "other bytes than were written: {read:?}");
        matches!(scrubbed, FragmentDone::Sound { .. }).then_some(())
    });
}

#[test]
fn an_unsealed_fragment_whose_head_names_no_coding_is_damaged() {
    for coding in [Coding { data: 0, ..CODING }, Coding { piece_bytes: 0, ..CODING }] {
        let (files, name) = (SimFiles::new(), head().name());
        let file = Checked::new(files.create(&name.unsealed()).unwrap(), &name);
        file.write_block(0, HEAD_BYTES, &FragmentHead { coding, ..head() }).unwrap();
        let done = worker(&files).run(FragmentJob::Seal { name, length: LENGTH });
        assert_eq!(done, FragmentDone::Failed(FragmentError::Damaged));
    }
}
