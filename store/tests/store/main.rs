//! Integration tests of the store. Most run one shard with its workers inline, over a simulated disk and index.

mod crash;
mod damage;
mod digests;
mod faults;
mod fragment_crash;
mod fragment_directories;
mod fragments;
mod full_index;
mod heads;
mod hints;
mod inspection;
mod interleaving;
#[cfg(feature = "planted")]
mod planted;
mod records;
mod replay;
mod scan;
mod scrub;
mod shard;
mod sim_files;
mod space;
mod stream;
mod support;
mod tombstones;
mod trees;
mod uploads;
mod usage;
