//! Records a data directory's format in a file that can be read before any database is opened.

use std::path::Path;

use holdfast_schema::format::Format;

use super::storage_error;
use crate::error::StoreError;

const FILE: &str = "format";

/// Rejects a directory whose format is newer than this release supports. A directory without the file has the first
/// format.
pub fn check(data_dir: &Path) -> Result<(), StoreError> {
    let path = data_dir.join(FILE);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(storage_error(path.display(), e)),
    };
    let (number, writer) =
        text.trim().split_once(' ').unwrap_or((text.trim(), "by a newer release"));
    match number.parse() {
        Ok(found) if Format(found) > Format::NEWEST => Err(storage_error(
            data_dir.display(),
            format!(
                "the data has format {found}, written {writer}; this release reads up to format {}: install \
                 that release, or a newer one",
                Format::NEWEST
            ),
        )),
        // A damaged file is tolerated, because each record carries its own type and version.
        _ => Ok(()),
    }
}

/// Records the cluster's format. The recorded format never decreases: if a director died during a format switch, some
/// of its records may have the newer format already.
pub fn record(data_dir: &Path, format: Format) -> Result<(), StoreError> {
    let path = data_dir.join(FILE);
    let existing = std::fs::read_to_string(&path).unwrap_or_default();
    let recorded = existing.split(' ').next().and_then(|number| number.parse().ok()).map(Format);
    let format = recorded.map_or(format, |recorded| recorded.max(format));
    let text = format!("{format} by holdfastd {}\n", env!("CARGO_PKG_VERSION"));
    if existing == text {
        return Ok(());
    }
    holdfast_common::file::replace(&path, 0o666, text.as_bytes())
        .map_err(|e| storage_error(path.display(), e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_format_never_decreases() {
        let folder = tempfile::tempdir().unwrap();
        let recorded = |format| {
            record(folder.path(), format).unwrap();
            std::fs::read_to_string(folder.path().join(FILE)).unwrap()
        };
        assert!(recorded(Format::FIRST).starts_with("1 by "));
        assert!(recorded(Format::SECOND).starts_with("2 by "));
        assert!(recorded(Format::FIRST).starts_with("2 by "));
    }

    #[test]
    fn unsupported_format_error_names_found_and_supported_format() {
        let folder = tempfile::tempdir().unwrap();
        check(folder.path()).unwrap();
        record(folder.path(), Format::NEWEST).unwrap();
        check(folder.path()).unwrap();
        std::fs::write(folder.path().join(FILE), "99 by holdfastd 3.1.0\r\n").unwrap();
        let text = check(folder.path()).unwrap_err().to_string();
        assert!(text.contains("format 99, written by holdfastd 3.1.0"), "{text}");
        assert!(text.contains(&format!("up to format {}", Format::NEWEST)), "{text}");
    }
}
