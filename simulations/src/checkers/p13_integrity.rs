//! P13: a read returns exactly the bytes and metadata that some write stored.
//!
//! Every value contains its write's number, followed by bytes derived from it, so a single wrong byte is detected.

use kvorum_protocol::{About, Description};

use crate::oracle::WriteId;
use crate::violation::{Property, Violation};

/// The value of a write: its number, then bytes that depend on it. At least 4 bytes.
pub fn value_of(write: WriteId, size: u32) -> Vec<u8> {
    let mut value = write.to_le_bytes().to_vec();
    let mut state = write.wrapping_mul(0x9e37_79b9) | 1;
    while value.len() < size as usize {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        value.push((state >> 24) as u8);
    }
    value
}

/// The write number at the start of `value`. The remaining bytes are not checked.
pub fn write_of(value: &[u8]) -> Option<WriteId> {
    Some(WriteId::from_le_bytes(*value.first_chunk::<4>()?))
}

/// Checks a value that was read, and returns its write.
pub fn check(value: &[u8]) -> Result<WriteId, Violation> {
    match write_of(value) {
        Some(write) if value_of(write, value.len() as u32) == value => Ok(write),
        _ => Err(Violation::new(
            Property::P13,
            format!("a read returned {} bytes that no write stored", value.len()),
        )),
    }
}

/// The metadata that a write attaches to its value. Odd-numbered writes attach none.
pub fn about_of(write: WriteId) -> About {
    let tag = ("write".to_owned(), write.to_string());
    let description = write.is_multiple_of(2).then(|| Description::of_tags([tag]).into());
    About { description, ..About::default() }
}

/// Checks the metadata that a read returns with a value.
pub fn check_about(write: WriteId, about: &About) -> Result<(), Violation> {
    if about.description == about_of(write).description && about.written_ms.is_some() {
        return Ok(());
    }
    let what = format!("the value of write {write} was returned with wrong metadata: {about:?}");
    Err(Violation::new(Property::P13, what))
}

/// Checks that a scrub finished, raised no false alarm, and left no corrupt record unrepaired (`in_doubt`).
pub fn check_scrubbed(
    is_over: bool,
    found: u64,
    in_doubt: usize,
    has_rotted: bool,
) -> Result<(), Violation> {
    let what = match (is_over, has_rotted) {
        (false, _) => "a scrub does not finish".to_owned(),
        (true, false) if found > 0 => {
            format!("a scrub reported {found} corrupt records, but none was corrupted")
        }
        (true, _) if in_doubt > 0 => format!("{in_doubt} corrupt records were not repaired"),
        (true, _) => return Ok(()),
    };
    Err(Violation::new(Property::P13, what))
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::About;

    use super::{about_of, check, check_about, check_scrubbed, value_of};

    #[test]
    fn metadata_of_another_write_is_caught() {
        let told = |write| About { written_ms: Some(1), ..about_of(write) };
        assert_eq!((check_about(4, &told(4)), check_about(5, &told(5))), (Ok(()), Ok(())));
        assert!(check_about(4, &told(6)).is_err() && check_about(5, &told(4)).is_err());
        assert!(check_about(4, &about_of(4)).is_err(), "without its time");
    }

    #[test]
    fn an_endless_scrub_a_false_alarm_and_unrepaired_corruption_are_caught() {
        assert_eq!(check_scrubbed(true, 0, 0, false), Ok(()));
        assert_eq!(check_scrubbed(true, 3, 0, true), Ok(()));
        assert!(check_scrubbed(false, 0, 0, false).is_err());
        assert!(check_scrubbed(true, 1, 0, false).is_err());
        assert!(check_scrubbed(true, 3, 1, true).is_err());
    }

    #[test]
    fn a_flipped_byte_is_caught() {
        let mut value = value_of(77, 100);
        assert_eq!(check(&value), Ok(77));
        value[60] ^= 1;
        assert!(check(&value).is_err());
        assert!(check(&[1, 2]).is_err());
    }
}
