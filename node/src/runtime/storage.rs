//! The node's directory and the threads that use it, with the checks of disk space, index memory and a hung index.

mod catalog_file;
pub(super) mod directory;
pub(super) mod disk_space;
pub(super) mod encryption;
pub(super) mod epoch_file;
pub(super) mod fragments_path;
pub(super) mod index_memory;
pub(super) mod last_loss;
pub(super) mod listings;
pub(super) mod new_disk;
pub(super) mod placements;
pub(super) mod saver;
pub(super) mod set_aside;
pub(super) mod watchdog;
pub(super) mod workers;
