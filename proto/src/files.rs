//! Reads the text files that a flag or a variable names.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Far more than any configuration or bundle of certificates. A wrong path may lead to a log, a dump or an endless device.
const MAX_FILE_BYTES: usize = 16 << 20;

/// Reads a text file.
///
/// # Errors
/// Fails if the file cannot be read, exceeds 16 MiB, or is not in UTF-8.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "the file has more than {MAX_FILE_BYTES} bytes"
        )));
    }
    String::from_utf8(bytes)
        .map_err(|_| io::Error::other("the file is not in UTF-8; save it in that encoding"))
}
