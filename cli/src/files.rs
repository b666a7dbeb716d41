//! Reads text files with a limit on their size.

use std::io::Read;
use std::path::Path;

use holdfast_config::{TextError, decode};
use holdfast_schema::config::limits;

use crate::failure::Failure;

/// The maximum size of a configuration file. Callers read one byte more than this to detect a file that is too large.
pub const MAX_FILE_BYTES: u64 = limits::FILE_BYTES as u64;

/// Reads a configuration file as text.
pub fn read(path: &Path) -> Result<String, Failure> {
    let shown = path.display();
    let read_error = |e: std::io::Error| Failure::error(format!("cannot read {shown}: {e}"), "");
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(read_error)?;
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(read_error)?;
    text(bytes, &shown.to_string())
}

/// Decodes `bytes` as text. `name` identifies their source in error messages.
pub fn text(bytes: Vec<u8>, name: &str) -> Result<String, Failure> {
    decode(bytes).map_err(|e| Failure::error(e.in_file(name), TextError::HINT))
}
