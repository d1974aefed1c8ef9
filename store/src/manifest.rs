//! Checkpoint files: the manifest and the saved Merkle trees.
//!
//! Both are *sealed* files: a magic number, the envelope version, the body's length, the body, and a BLAKE3 hash of all these. An invalid
//! file counts as absent. Trailing bytes left by a longer body are ignored. Writes alternate between two slots, so a torn write destroys at
//! most the older copy. New fields are only appended.
//!
//! **The manifest** records the segments (so that a lost one is detected), the batch after which replay starts, and how much of the log is
//! known to be durable. The slot with the higher version wins. It also *lists* the locations of earlier records that are not indexed yet,
//! and recovery reads those. So a checkpoint need not update the index: that costs about ten microseconds per key, whereas listing a record
//! takes five bytes. Like level 0 of an LSM tree (O'Neil et al., 1996), this keeps hot keys out of a structure that is costly to change.
//!
//! **The Merkle trees** are saved so that startup need not visit every key. They are written just before the manifest of the same batch,
//! and omit partitions with unindexed keys. Partitions written after the checkpoint are recomputed. Saved trees are ignored if they are
//! corrupt or belong to another checkpoint or secret, and never prevent startup. If recovery finds that records were lost, it first deletes
//! both slots, because the old trees would hide the loss from anti-entropy.

use bytes::Bytes;
use kvorum_antientropy::{LEAVES, Sum, Tree};
use kvorum_protocol::codec::{DecodeError, Reader, Wire, Writer, decode};
use kvorum_protocol::wire_struct;
use kvorum_ring::{ClassId, PartitionId};

use crate::files::{File, FileError, Files};
use crate::log::{Location, SegmentId, SegmentKind, put_varint, take_varint};

/// The version of the envelope.
const FORMAT: u16 = 1;
const MAGIC_BYTES: usize = 8;
const HEAD_BYTES: usize = MAGIC_BYTES + 2 + 4;
const CHECKSUM_BYTES: usize = 32;

/// A body that is saved in sealed files.
pub(crate) trait Sealed: Wire + Sized {
    /// The first bytes of its files.
    const MAGIC: &'static [u8; MAGIC_BYTES];
    /// Its files; version `v` goes to slot `v % 2`.
    const SLOTS: [&'static str; 2];

    /// Increases with each save.
    fn version(&self) -> u64;

    /// The bytes of its file.
    fn seal(&self) -> Vec<u8> {
        let mut body = Vec::new();
        self.write(&mut Writer::new(&mut body));
        let mut out = Vec::with_capacity(HEAD_BYTES + body.len() + CHECKSUM_BYTES);
        out.extend_from_slice(Self::MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&(body.len() as u32).to_le_bytes());
        out.extend_from_slice(&body);
        let checksum = blake3::hash(&out);
        out.extend_from_slice(checksum.as_bytes());
        out
    }

    /// The body in a file's bytes; `None` when they are not valid.
    fn unseal(bytes: &Bytes) -> Option<Self> {
        let head = bytes.get(..HEAD_BYTES)?;
        let (magic, rest) = head.split_at(MAGIC_BYTES);
        if magic != Self::MAGIC || rest[..2] != FORMAT.to_le_bytes() {
            return None;
        }
        let length = u32::from_le_bytes(*rest[2..].first_chunk()?) as usize;
        let end = HEAD_BYTES.checked_add(length)?;
        let checksum = bytes.get(end..end.checked_add(CHECKSUM_BYTES)?)?;
        if checksum != blake3::hash(&bytes[..end]).as_bytes() {
            return None;
        }
        decode(bytes.slice(HEAD_BYTES..end)).ok()
    }

    /// The valid bodies of both slots, or the I/O error.
    fn saved<F: Files>(files: &F) -> impl Iterator<Item = Result<Self, FileError>> {
        let read = |slot| -> Result<Option<Self>, FileError> {
            let file = files.open(slot)?;
            let mut bytes = vec![0; file.len()? as usize];
            let read = file.read_at(0, &mut bytes)?;
            bytes.truncate(read);
            Ok(Self::unseal(&bytes.into()))
        };
        Self::SLOTS.into_iter().filter_map(move |slot| match read(slot) {
            Err(error) if error.is_not_found() => None,
            body => body.transpose(),
        })
    }

    /// Writes the body into the slot of its version and makes it durable.
    ///
    /// # Errors
    /// The I/O error. The other slot remains valid.
    fn save<F: Files>(&self, files: &F) -> Result<(), FileError> {
        let slot = Self::SLOTS[(self.version() % 2) as usize];
        let (file, is_new) = match files.open(slot) {
            Ok(file) => (file, false),
            Err(error) if error.is_not_found() => (files.create(slot)?, true),
            Err(error) => return Err(error),
        };
        file.write_at(0, &self.seal())?;
        file.sync_data()?;
        if is_new { files.sync_dir() } else { Ok(()) }
    }

    /// Removes both slots, durably.
    ///
    /// # Errors
    /// The I/O error. Either may be left then.
    fn remove<F: Files>(files: &F) -> Result<(), FileError> {
        let mut is_any = false;
        for slot in Self::SLOTS {
            match files.remove(slot) {
                Ok(()) => is_any = true,
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        if is_any { files.sync_dir() } else { Ok(()) }
    }
}

wire_struct! {
    /// A shard's checkpoint state, which recovery reads first.
    pub(crate) struct Manifest {
        /// The valid slot with the higher version wins.
        pub(crate) version: u64,
        /// Drawn when the store was created; part of every frame's key.
        pub(crate) store_id: StoreId,
        /// This shard's number.
        pub(crate) shard: u16,
        /// How many shards the node's keys are spread over.
        pub(crate) shards: u16,
        /// Every segment so far has a lower number.
        pub(crate) next_segment: SegmentId,
        /// Every entry of the batches up to this one is in the flushed index, or listed. Replay begins after it.
        pub(crate) checkpoint_batch: u64,
        /// Every batch up to this one was synced, so a bad frame in them is corruption rather than a torn tail.
        pub(crate) synced_batch: u64,
        /// Every sequence so far was at most this.
        pub(crate) synced_sequence: u64,
        /// Nothing was written after this manifest, and the index agrees with it.
        pub(crate) clean: bool,
        /// Records may be missing until the shard is rebuilt from all other replicas.
        pub(crate) rebuilding: bool,
        /// The segments that exist, ascending by id.
        pub(crate) segments: Vec<SegmentRecord>,
        /// When the last scrub ended, in milliseconds since 1970; 0 for never.
        pub(crate) scrubbed_at_ms: u64 = 0,
        /// The index's entry count and hash sum at the checkpoint. Both are 0 in old manifests.
        pub(crate) index_entries: u64 = 0,
        pub(crate) index_hash: u64 = 0,
        /// Approximate size of the index on disk at the checkpoint. If it is smaller at startup, part of it may be lost.
        pub(crate) index_bytes: u64 = 0,
        /// The index's [`Sentinel::batch`](crate::index::Sentinel::batch) at the checkpoint. An index with a lower one is outdated.
        pub(crate) index_batch: u64 = 0,
        /// The estimated number of removal markers in the index. If absent, any entry may be a marker.
        pub(crate) markers: Option<u64> = None,
        /// The file of `log/last_sync.rs` exists. False in the manifests of releases without that file.
        pub(crate) has_last_sync: bool = false,
    }
}

wire_struct! {
    /// A segment's entry in the manifest.
    pub(crate) struct SegmentRecord {
        pub(crate) id: SegmentId,
        /// Main or bulk.
        pub(crate) kind: SegmentKind,
        /// Its first batch.
        pub(crate) first_batch: u64,
        /// Its last batch so far.
        pub(crate) last_batch: u64,
        /// Bytes that the checkpoint covers: replay begins after them.
        pub(crate) covered: u32,
        /// Bytes written so far, header included. All of them were synced.
        pub(crate) end: u32,
        /// Bytes of frames that were live at the checkpoint.
        pub(crate) live: u64,
        /// Frames that the checkpoint covers and the index does not reference, ascending. Each is two varints: the bytes between it and the
        /// frame before (or the start of the file), and its length.
        pub(crate) listed: Bytes = Bytes::new(),
    }
}

impl Sealed for Manifest {
    const MAGIC: &'static [u8; MAGIC_BYTES] = b"kvorummf";
    const SLOTS: [&'static str; 2] = ["manifest-a", "manifest-b"];

    fn version(&self) -> u64 {
        self.version
    }
}

impl Manifest {
    /// The newest valid manifest.
    ///
    /// # Errors
    /// The I/O error. A damaged slot counts as absent.
    pub(crate) fn newest<F: Files>(files: &F) -> Result<Option<Manifest>, FileError> {
        let saved = Manifest::saved(files).collect::<Result<Vec<Manifest>, FileError>>()?;
        Ok(saved.into_iter().max_by_key(|manifest| manifest.version))
    }

    /// Records these locations of unindexed frames in their segments' `listed` fields.
    pub(crate) fn list(&mut self, mut places: Vec<Location>) {
        places.sort_unstable();
        let mut segments = self.segments.iter_mut();
        for of_one in places.chunk_by(|left, right| left.segment == right.segment) {
            let segment = segments.find(|segment| segment.id == of_one[0].segment);
            let (mut listed, mut end) = (Vec::with_capacity(of_one.len() * 4), 0);
            for Location { offset, length, .. } in of_one {
                put_varint(&mut listed, u64::from(offset - end));
                put_varint(&mut listed, u64::from(*length));
                end = offset + length;
            }
            segment.expect("the newest version of a key keeps its segment").listed = listed.into();
        }
    }
}

impl SegmentRecord {
    /// The locations of the frames that are listed, ascending.
    pub(crate) fn listed(&self) -> impl Iterator<Item = Location> + '_ {
        let (mut rest, mut end) = (&self.listed[..], 0_u32);
        std::iter::from_fn(move || {
            let mut next = || take_varint(&mut rest).and_then(|number| u32::try_from(number).ok());
            let offset = end.saturating_add(next()?);
            let length = next()?;
            end = offset.saturating_add(length);
            Some(Location { segment: self.id, offset, length })
        })
    }
}

/// A store's random id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoreId(pub(crate) u128);

impl Wire for StoreId {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0.to_be_bytes());
    }

    fn read(reader: &mut Reader) -> Result<StoreId, DecodeError> {
        let bytes = <[u8; 16]>::try_from(&*reader.bytes()?).map_err(|_| DecodeError::OutOfRange)?;
        Ok(StoreId(u128::from_be_bytes(bytes)))
    }
}

impl Wire for SegmentId {
    fn write(&self, writer: &mut Writer<'_>) {
        self.0.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<SegmentId, DecodeError> {
        u32::read(reader).map(SegmentId)
    }
}

impl Wire for SegmentKind {
    fn write(&self, writer: &mut Writer<'_>) {
        self.to_byte().write(writer);
    }

    fn read(reader: &mut Reader) -> Result<SegmentKind, DecodeError> {
        SegmentKind::from_byte(u8::read(reader)?).ok_or(DecodeError::OutOfRange)
    }
}

wire_struct! {
    /// The trees of a shard at one checkpoint.
    pub(crate) struct SavedTrees {
        /// The valid slot with the higher version wins.
        pub(crate) version: u64,
        /// Their store.
        pub(crate) store_id: StoreId,
        /// The id of the secret that keys the leaves.
        pub(crate) key: u64,
        /// The batch of the checkpoint.
        pub(crate) batch: u64,
        /// Whether unlisted partitions have no live keys. If false, their trees are unknown.
        pub(crate) others_are_empty: bool,
        /// The known trees.
        pub(crate) trees: Vec<SavedTree>,
        /// Partitions to recompute. Needed when unlisted partitions count as empty.
        pub(crate) unknown: Vec<Partition>,
    }
}

wire_struct! {
    /// A partition of a class.
    #[derive(Copy, PartialOrd, Ord)]
    pub(crate) struct Partition {
        pub(crate) class: ClassId,
        pub(crate) partition: PartitionId,
    }
}

wire_struct! {
    /// One partition's tree.
    pub(crate) struct SavedTree {
        pub(crate) of: Partition,
        /// Its leaves, sixteen bytes each, big-endian.
        pub(crate) leaves: Bytes,
    }
}

impl Sealed for SavedTrees {
    const MAGIC: &'static [u8; MAGIC_BYTES] = b"kvorumht";
    const SLOTS: [&'static str; 2] = ["trees-a", "trees-b"];

    fn version(&self) -> u64 {
        self.version
    }
}

impl SavedTrees {
    /// Loads the trees that match the manifest's checkpoint and the secret's id.
    pub(crate) fn of<F: Files>(files: &F, manifest: &Manifest, key: u64) -> Option<SavedTrees> {
        let fits = |saved: &SavedTrees| {
            (saved.store_id, saved.key, saved.batch)
                == (manifest.store_id, key, manifest.checkpoint_batch)
        };
        SavedTrees::saved(files).flatten().filter(fits).max_by_key(|saved| saved.version)
    }

    /// The highest version in either slot; 0 if neither is valid.
    pub(crate) fn highest_version<F: Files>(files: &F) -> u64 {
        SavedTrees::saved(files).flatten().map(|saved| saved.version).max().unwrap_or(0)
    }
}

impl SavedTree {
    pub(crate) fn new(of: Partition, tree: &Tree) -> SavedTree {
        let leaves: Vec<u8> = tree.leaves().iter().flat_map(|sum| sum.0.to_be_bytes()).collect();
        SavedTree { of, leaves: leaves.into() }
    }

    /// Decodes the tree; `None` unless it has exactly sixteen leaves.
    pub(crate) fn tree(&self) -> Option<Tree> {
        let (leaves, rest) = self.leaves.as_chunks::<16>();
        let leaves: [[u8; 16]; LEAVES] = leaves.try_into().ok()?;
        rest.is_empty().then(|| Tree::of(leaves.map(|bytes| Sum(u128::from_be_bytes(bytes)))))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_antientropy::{LEAVES, Sum, Tree};
    use kvorum_protocol::codec::encode;
    use kvorum_ring::{ClassId, PartitionId};

    use super::{Manifest, Partition, SavedTree, SavedTrees, Sealed, SegmentRecord, StoreId};
    use crate::files::{File, Files};
    use crate::fuzz::Target;
    use crate::log::{Location, SegmentId, SegmentKind};
    use crate::sim_files::SimFiles;

    fn manifest(version: u64) -> Manifest {
        let (id, kind) = (SegmentId(4), SegmentKind::Bulk);
        let record = SegmentRecord {
            id,
            kind,
            first_batch: 3,
            last_batch: 12,
            covered: 900,
            end: 4_096,
            live: 77,
            listed: Bytes::from_static(&[64, 100, 0, 0xac, 2]),
        };
        Manifest {
            version,
            store_id: StoreId(7 << 99),
            shard: 0,
            shards: 1,
            next_segment: SegmentId(5),
            checkpoint_batch: 10,
            synced_batch: 12,
            synced_sequence: 99,
            clean: false,
            rebuilding: true,
            segments: vec![record],
            scrubbed_at_ms: 1_700_000_000_000,
            index_entries: 5,
            index_hash: u64::MAX,
            index_bytes: 512,
            index_batch: 13,
            markers: Some(2),
            has_last_sync: false,
        }
    }

    #[test]
    fn the_newest_whole_manifest_counts() {
        let files = SimFiles::new();
        assert_eq!(Manifest::newest(&files).unwrap(), None);
        for version in 1..=3 {
            manifest(version).save(&files).unwrap();
            assert_eq!(Manifest::newest(&files).unwrap(), Some(manifest(version)));
        }
        assert!(files.flip("manifest-b", 40, 1), "version 3 is damaged");
        assert_eq!(Manifest::newest(&files).unwrap(), Some(manifest(2)));
        assert!(files.flip("manifest-a", 40, 1));
        assert_eq!(Manifest::newest(&files).unwrap(), None);
    }

    #[test]
    fn a_power_cut_during_a_write_leaves_one_of_the_two() {
        for seed in 0..200 {
            let files = SimFiles::new();
            manifest(1).save(&files).unwrap();
            manifest(2).save(&files).unwrap();
            let recording = files.start_recording();
            manifest(3).save(&files).unwrap();
            for cut in 0..=recording.len() {
                let found = Manifest::newest(&recording.prefix(cut).torn(seed))
                    .unwrap()
                    .map(|manifest| manifest.version);
                assert!(found == Some(2) || found == Some(3), "seed {seed}, cut {cut}: {found:?}");
            }
        }
    }

    #[test]
    fn frames_are_listed_by_segment_and_read_back_in_order() {
        let place =
            |segment, offset, length| Location { segment: SegmentId(segment), offset, length };
        let mut manifest = manifest(1);
        let [record] = &manifest.segments[..] else { panic!("one segment") };
        let record = SegmentRecord { listed: Bytes::new(), ..record.clone() };
        manifest.segments =
            [2, 3, 4].map(|id| SegmentRecord { id: SegmentId(id), ..record.clone() }).into();
        let places = [place(2, 64, 100), place(2, 164, 1), place(2, 900, 50), place(4, 100, 7)];
        manifest.list(vec![places[3], places[1], places[0], places[2]]);
        assert_eq!(manifest.segments[0].listed[..], [64, 100, 0, 1, 0xdf, 5, 50]);
        let listed = manifest.segments.iter().flat_map(SegmentRecord::listed);
        assert_eq!(listed.collect::<Vec<Location>>(), places);
    }

    fn sealed(body: &[u8]) -> Vec<u8> {
        sealed_as::<Manifest>(body)
    }

    fn sealed_as<T: Sealed>(body: &[u8]) -> Vec<u8> {
        let mut bytes = [&T::MAGIC[..], &[1, 0]].concat();
        bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
        bytes.extend_from_slice(body);
        let checksum = blake3::hash(&bytes);
        bytes.extend_from_slice(checksum.as_bytes());
        bytes
    }

    /// An encoded manifest without its array header and its appended fields.
    const FIRST_FIELDS: [u8; 40] = [
        1, 196, 16, 0, 0, 0, 56, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 5, 10, 12, 99, 194, 195,
        145, 151, 4, 1, 3, 12, 205, 3, 132, 205, 16, 0, 77,
    ];

    #[test]
    fn a_manifest_of_version_1_reads_back_as_it_was_written() {
        assert_eq!(Manifest::MAGIC, b"kvorummf");
        let appended = [
            &[207, 0, 0, 1, 139, 207, 229, 104, 0, 5][..],
            &[207, 255, 255, 255, 255, 255, 255, 255, 255, 205, 2, 0, 13, 2],
        ];
        // Segments also have an appended field: the listed frames.
        let (mut first, listed) = (FIRST_FIELDS, [196, 5, 64, 100, 0, 0xac, 2]);
        first[28] += 1;
        let body = [&[220, 0, 17][..], &first, &listed, appended[0], appended[1]].concat();
        assert_eq!(Manifest::unseal(&sealed(&body).into()), Some(manifest(1)));
        let with_last_sync = [&[220, 0, 18][..], &body[3..], &[195]].concat();
        assert_eq!(Manifest { has_last_sync: true, ..manifest(1) }.seal(), sealed(&with_last_sync));
    }

    #[test]
    fn a_manifest_from_before_the_scrub_says_nothing_of_it_and_lists_nothing() {
        let bytes = sealed(&[&[155][..], &FIRST_FIELDS].concat());
        let mut old = manifest(1);
        (old.scrubbed_at_ms, old.index_entries, old.index_hash) = (0, 0, 0);
        (old.index_bytes, old.index_batch, old.markers) = (0, 0, None);
        old.segments[0].listed = Bytes::new();
        assert_eq!(Manifest::unseal(&bytes.into()), Some(old));
    }

    fn saved() -> SavedTrees {
        let of = |partition| Partition { class: ClassId(1), partition: PartitionId(partition) };
        let tree = Tree::of(std::array::from_fn(|leaf| Sum(leaf as u128 + 1)));
        SavedTrees {
            version: 3,
            store_id: StoreId(9),
            key: 7,
            batch: 12,
            others_are_empty: true,
            trees: vec![SavedTree::new(of(5), &tree)],
            unknown: vec![of(6)],
        }
    }

    #[test]
    fn trees_read_back_as_version_1_wrote_them() {
        let mut bytes = b"kvorumht\x01\x00\x23\x01\x00\x00".to_vec();
        bytes.extend_from_slice(&[151, 3, 196, 16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9]);
        bytes.extend_from_slice(&[7, 12, 195, 145, 146, 146, 1, 5, 197, 1, 0]);
        for leaf in 1..=16 {
            bytes.extend_from_slice(&[0; 15]);
            bytes.push(leaf);
        }
        bytes.extend_from_slice(&[145, 146, 1, 6]);
        let checksum = blake3::hash(&bytes);
        bytes.extend_from_slice(checksum.as_bytes());
        assert_eq!(saved().seal(), bytes);
        let read = SavedTrees::unseal(&bytes.into());
        assert_eq!(read, Some(saved()));
        assert_eq!(read.unwrap().trees[0].tree().unwrap().leaves()[LEAVES - 1], Sum(16));
    }

    #[test]
    fn a_tree_of_another_shape_is_none() {
        let [SavedTree { of, leaves }] = &saved().trees[..] else { panic!("one tree") };
        let fewer = SavedTree { of: *of, leaves: leaves.slice(16..) };
        assert_eq!(fewer.tree(), None);
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_seen_and_what_is_left_behind_the_end_is_not() {
        let (body, bytes) = (manifest(1), manifest(1).seal());
        assert_eq!(Manifest::unseal(&bytes.clone().into()), Some(body.clone()));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Manifest::unseal(&flipped.into()), None, "bit {bit}");
        }
        for end in 0..bytes.len() {
            let cut = Bytes::copy_from_slice(&bytes[..end]);
            assert_eq!(Manifest::unseal(&cut), None, "cut at {end}");
        }
        let longer = [bytes, b"left behind".to_vec()].concat();
        assert_eq!(Manifest::unseal(&longer.into()), Some(body));
    }

    #[test]
    fn a_body_goes_into_the_slot_of_its_version_and_both_slots_can_be_removed() {
        let files = SimFiles::new();
        let versions = |files: &SimFiles| -> Vec<u64> {
            Manifest::saved(files).map(|manifest| manifest.unwrap().version).collect()
        };
        assert_eq!(versions(&files), []);
        manifest(4).save(&files).unwrap();
        manifest(5).save(&files).unwrap();
        assert_eq!(versions(&files), [4, 5]);
        files.open("manifest-a").unwrap().write_at(3, b"?").unwrap();
        assert_eq!(versions(&files), [5], "the other one is damaged");
        Manifest::remove(&files).unwrap();
        Manifest::remove(&files).unwrap();
        assert_eq!(versions(&files.crash(1)), [], "gone for good");
    }

    #[test]
    fn fuzz_manifests_of_stores() {
        let samples = [encode(&manifest(1)).to_vec(), [&[155][..], &FIRST_FIELDS].concat()];
        Target::new(samples).sealed(sealed).run(|input| {
            let manifest = Manifest::unseal(&Bytes::copy_from_slice(input))?;
            for segment in &manifest.segments {
                assert!(segment.listed().is_sorted_by_key(|place| place.offset));
            }
            assert_eq!(Manifest::unseal(&manifest.seal().into()), Some(manifest));
            Some(())
        });
    }

    #[test]
    fn fuzz_saved_trees() {
        Target::new([encode(&saved())]).sealed(sealed_as::<SavedTrees>).run(|input| {
            let saved = SavedTrees::unseal(&Bytes::copy_from_slice(input))?;
            for one in &saved.trees {
                assert!(one.tree().is_none_or(|tree| SavedTree::new(one.of, &tree) == *one));
            }
            assert_eq!(SavedTrees::unseal(&saved.seal().into()), Some(saved));
            Some(())
        });
    }
}
