//! The file with the saved listings of the fragments' subdirectories, each after its length.
//!
//! A clean stop writes it, and the next start removes it. The store validates each listing. So nothing is synced, and no error stops the
//! node.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;

/// Its name in the log's directory.
pub(crate) const LISTINGS: &str = "fragment-listings";

/// Reads the listings one at a time, up to the first error.
///
/// The file is removed first. Two changes of a directory in quick succession can leave the same stamp, so a listing must not outlive a
/// run that may have changed its directory.
pub(crate) fn take_listings(path: &Path) -> impl Iterator<Item = Bytes> + use<> {
    let file = File::open(path).ok().filter(|_| fs::remove_file(path).is_ok());
    let mut file = file.map(BufReader::new);
    std::iter::from_fn(move || read(file.as_mut()?).ok())
}

fn read(file: &mut impl Read) -> io::Result<Bytes> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    // A corrupt length allocates no more than the file has.
    let mut listing = Vec::new();
    file.take(u32::from_be_bytes(length).into()).read_to_end(&mut listing)?;
    Ok(listing.into())
}

pub(crate) fn save_listings(path: &Path, listings: impl Iterator<Item = Bytes>) {
    let mut listings = listings.peekable();
    if listings.peek().is_some()
        && let Err(error) = write(path, listings)
    {
        tracing::warn!(%error, "cannot save the names of the fragments: the next start will list them, which takes longer");
        // On a full disk, the start needs the space.
        let _ = fs::remove_file(path);
    }
}

fn write(path: &Path, listings: impl Iterator<Item = Bytes>) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for listing in listings {
        let Ok(length) = u32::try_from(listing.len()) else { continue };
        file.write_all(&length.to_be_bytes())?;
        file.write_all(&listing)?;
    }
    file.flush()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{save_listings, take_listings};

    #[test]
    fn only_the_next_start_gets_the_listings() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("listings");
        save_listings(&path, ["one", "another"].map(Bytes::from).into_iter());
        assert_eq!(Vec::from_iter(take_listings(&path)), ["one", "another"]);
        assert_eq!(take_listings(&path).count(), 0);
    }
}
