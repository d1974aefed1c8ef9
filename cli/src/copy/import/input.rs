//! Turns a saved file into UTF-8 text: decompresses it, converts UTF-16, and removes a byte order mark.
//!
//! The format is detected from the first bytes, not from the file name, so this also works on standard input.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};

/// A stream of bytes.
pub(crate) type Input = Box<dyn BufRead + Send>;

/// The memory limit for decompressing xz, in KiB. `xz -9` needs a quarter of it. The zstd decoder has its own limit of 128 MiB.
const XZ_MEMORY_KIB: u32 = 256 * 1024;

/// The error message for input that is not text.
pub(crate) const BINARY: &str = "this is binary data or an archive, not text. Import reads an export or a CSV table, plain or compressed with gzip, zstd, xz or bzip2";

/// The text of a file.
pub(crate) struct Text {
    pub(crate) input: Input,
    /// A decompressor yields its text before it has verified the checksum.
    pub(crate) is_compressed: bool,
}

/// # Errors
/// The file cannot be read, or is not text.
pub(crate) fn text(file: impl Read + Send + 'static) -> io::Result<Text> {
    let file = Fused { file, has_ended: false };
    let Text { input, is_compressed } = decompressed(Box::new(BufReader::new(file)))?;
    Ok(Text { input: as_utf8(input)?, is_compressed })
}

/// A file that fails once its length has changed. A row that was cut off after its check would otherwise be imported.
pub(crate) struct InputFile {
    pub(crate) file: File,
    /// `None` for a pipe or a device.
    pub(crate) length: Option<u64>,
}

impl Read for InputFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(buffer)?;
        // After `Interrupted`, the caller would read on without these bytes.
        if let Some(length) = self.length
            && self.file.metadata().map_err(io::Error::other)?.len() != length
        {
            return Err(io::Error::other("the file has changed during the import"));
        }
        Ok(bytes)
    }
}

/// A file that is not read again after its end. A terminal would wait for another Ctrl-D.
struct Fused<R> {
    file: R,
    has_ended: bool,
}

impl<R: Read> Read for Fused<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.has_ended || buffer.is_empty() {
            return Ok(0);
        }
        let bytes = self.file.read(buffer)?;
        self.has_ended = bytes == 0;
        Ok(bytes)
    }
}

fn as_utf8(input: Input) -> io::Result<Input> {
    let (start, mut input) = peek(input)?;
    let mut skip = |bytes| input.read_exact(&mut [0; 3][..bytes]);
    let refused = match start[..] {
        [0xef, 0xbb, 0xbf, ..] => return skip(3).map(|()| input),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => "this is UTF-32. Save it as UTF-8",
        [0xff, 0xfe, ..] => return skip(2).map(|()| utf16(input, u16::from_le_bytes)),
        [0xfe, 0xff, ..] => return skip(2).map(|()| utf16(input, u16::from_be_bytes)),
        [b'P', b'K', 3, 4, ..] => {
            "this is a ZIP archive or a workbook (xlsx, ods). For an archive, repeat your options in: unzip -p FILE | kv import OPTIONS. Save a workbook as CSV"
        }
        [0xd0, 0xcf, 0x11, 0xe0, ..] => "this is an Office document (xls). Save it as CSV",
        [1..=255, 0, 1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, 0, 1..=255, ..] => {
            "this is UTF-16 without a byte order mark. Save it as UTF-8"
        }
        _ if start.contains(&0) => BINARY,
        _ => return Ok(input),
    };
    Err(io::Error::other(refused))
}

/// Returns the first six bytes, and a reader that still yields the whole input.
fn peek(mut input: Input) -> io::Result<(Vec<u8>, Input)> {
    let mut start = Vec::new();
    input.by_ref().take(6).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(input))))
}

fn decompressed(input: Input) -> io::Result<Text> {
    let (start, input) = peek(input)?;
    let input = match start[..] {
        [0x1f, 0x8b, ..] => decoded("gzip", flate2::bufread::MultiGzDecoder::new(input)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            decoded("zstd", zstd::Decoder::with_buffer(input)?)
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0] => {
            decoded("xz", lzma_rust2::XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB))
        }
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31 | 0x17, 0x41 | 0x72] => {
            decoded("bzip2", bzip2::bufread::MultiBzDecoder::new(input))
        }
        _ => return Ok(Text { input, is_compressed: false }),
    };
    Ok(Text { input, is_compressed: true })
}

fn decoded(format: &'static str, decoder: impl Read + Send + 'static) -> Input {
    Box::new(BufReader::new(Decoded { format, decoder }))
}

/// A decoder whose errors name its format.
struct Decoded<R> {
    format: &'static str,
    decoder: R,
}

impl<R: Read> Read for Decoded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer).map_err(|error| {
            if error.raw_os_error().is_some() {
                return error;
            }
            let format = self.format;
            let cause = format!("cannot decode the {format} data, which may be cut off or damaged");
            // These decoders refuse some sound files, such as those with trailing zeros or a very long window.
            let advice = match format {
                "UTF-16" => String::new(),
                tool => {
                    format!(". If `{tool} -t FILE` accepts it without a warning, repeat your options in: {tool} -dc FILE | kv import OPTIONS")
                }
            };
            io::Error::new(error.kind(), format!("{cause}: {error}{advice}"))
        })
    }
}

fn utf16(input: Input, unit: fn([u8; 2]) -> u16) -> Input {
    decoded("UTF-16", Utf16 { input, unit, converted: VecDeque::new() })
}

/// Converts UTF-16 to UTF-8.
struct Utf16 {
    input: Input,
    unit: fn([u8; 2]) -> u16,
    converted: VecDeque<u8>,
}

impl Utf16 {
    fn next_unit(&mut self) -> io::Result<u16> {
        let mut bytes = [0; 2];
        self.input.read_exact(&mut bytes).map(|()| (self.unit)(bytes))
    }
}

impl Read for Utf16 {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.converted.len() < buffer.len() && !self.input.fill_buf()?.is_empty() {
            let first = self.next_unit()?;
            let second = (0xd800..0xdc00).contains(&first).then(|| self.next_unit()).transpose()?;
            for character in char::decode_utf16([first].into_iter().chain(second)) {
                let character = character.map_err(io::Error::other)?;
                self.converted.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        self.converted.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Cursor};

    use super::{InputFile, text};
    use crate::terminal::encoding::from_base64;

    const TABLE: &str = "key,value\na,1\n";

    /// `TABLE` compressed by each format's command-line tool, in base64.
    const COMPRESSED: [(&str, &str); 4] = [
        ("gzip", "H4sIAAAAAAAAA8tOrdQpS8wpTeVK1DHkAgB9b3A7DgAAAA=="),
        ("zstd", "KLUv/QRYcQAAa2V5LHZhbHVlCmEsMQq7Puev"),
        (
            "xz",
            "/Td6WFoAAATm1rRGAgAhARYAAAB0L+WjAQANa2V5LHZhbHVlCmEsMQoAAADRH6WlS+JVMAABJg4IG+AEH7bzfQEAAAAABFla",
        ),
        ("bzip2", "QlpoOTFBWSZTWUJ2hbIAAATZgAAQAAQgACIMAyAgADEAMCAaHqXViQdWGHi7kinChIITtC2Q"),
    ];

    fn read(bytes: &[u8]) -> Result<String, String> {
        let text =
            text(Cursor::new(bytes.to_vec())).and_then(|text| io::read_to_string(text.input));
        text.map_err(|error| error.to_string())
    }

    #[test]
    fn a_compressed_file_is_read_whole_or_refused() {
        for (format, file) in COMPRESSED {
            let file = from_base64(file.as_bytes()).expect("base64");
            assert_eq!(read(&file).as_deref(), Ok(TABLE), "{format}");
            assert_eq!(read(&file.repeat(2)), Ok(TABLE.repeat(2)), "two {format} streams");
            for place in 6..file.len() {
                let cut = read(&file[..place]).expect_err(format);
                assert!(cut.contains(format), "{cut}");
                let mut damaged = file.clone();
                damaged[place] ^= 4;
                assert!(read(&damaged).ok().is_none_or(|text| text == TABLE), "{format} {place}");
            }
        }
    }

    #[test]
    fn text_with_a_byte_order_mark_becomes_utf8() {
        let plain = "key\tü 𝄞\r\n".repeat(2_000);
        let marked = format!("\u{feff}{plain}");
        assert_eq!(read(marked.as_bytes()).as_ref(), Ok(&plain));
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let file: Vec<u8> = marked.encode_utf16().flat_map(bytes).collect();
            assert_eq!(read(&file).as_ref(), Ok(&plain));
            assert!(read(&file[..file.len() - 1]).expect_err("cut").contains("UTF-16"));
            assert!(read(&file[2..]).expect_err("no mark").contains("without a byte order mark"));
        }
    }

    #[test]
    fn a_terminal_is_not_read_after_its_first_end() {
        struct Terminal(Vec<&'static [u8]>);
        impl io::Read for Terminal {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                self.0.remove(0).read(buffer)
            }
        }
        let typed = text(Terminal(vec![b"k,v\n", b"", b"typed for the shell\n", b""]));
        assert_eq!(io::read_to_string(typed.expect("text").input).expect("read"), "k,v\n");
    }

    #[test]
    fn a_file_that_is_cut_off_meanwhile_does_not_seem_to_end() {
        let saved = tempfile::NamedTempFile::new().expect("a temporary file");
        let rows = TABLE.repeat(10_000);
        std::fs::write(&saved, &rows).expect("written");
        let (file, length) = (saved.reopen().expect("opened"), Some(rows.len() as u64));
        let text = text(InputFile { file, length }).expect("text");
        saved.as_file().set_len(20_000).expect("cut off");
        assert!(io::read_to_string(text.input).is_err_and(|it| it.to_string().contains("changed")));
    }

    #[test]
    fn other_formats_are_refused_by_their_name() {
        for (file, name) in [
            (&b"PK\x03\x04\x14\0"[..], "ZIP"),
            (b"\xd0\xcf\x11\xe0", "xls"),
            (b"\xff\xfe\0\0k\0\0\0", "UTF-32"),
        ] {
            assert!(read(file).expect_err(name).contains(name));
        }
        assert!(text(io::repeat(0)).is_err_and(|error| error.to_string().contains("binary")));
    }
}
