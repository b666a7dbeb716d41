//! Reads the files in `discovery-dir`, and parses a file that lists backends.

use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use holdfast_config::{TextError, decode};
use holdfast_schema::config::{limits, parse_endpoint};

use super::answer::{Answer, Entry};

/// The maximum size of a file.
const MAX_BYTES: u64 = 1 << 20;

/// A changed file is used only after it has stayed the same for this long, because its writer may not have finished.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The number of times that a query waits for a changing file.
const SETTLE_ATTEMPTS: usize = 10;

/// Reads a regular file in `folder`. The configuration's rules ensure that `name` does not leave the folder.
pub async fn read(folder: &Path, name: &str) -> Result<Vec<u8>, String> {
    let path = folder.join(name);
    let shown = path.display().to_string();
    let task = tokio::task::spawn_blocking(move || {
        // Without O_NONBLOCK, opening a FIFO would block this thread for ever.
        let file = std::fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut bytes = Vec::new();
        if file.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
            return Err(io::Error::other(format!("it is larger than {MAX_BYTES} bytes")));
        }
        Ok(bytes)
    });
    let read = task.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    read.map_err(|error| format!("cannot read {shown}: {error}"))
}

/// The time of a file's last change. Unlike the modification time, it is not preserved by copying or renaming.
async fn written(path: PathBuf) -> Option<SystemTime> {
    let metadata = tokio::task::spawn_blocking(move || path.metadata()).await.ok()?.ok()?;
    let seconds = metadata.ctime().try_into().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, metadata.ctime_nsec() as u32))
}

/// A file that lists backends.
#[derive(Default)]
pub struct WatchedFile {
    /// The content that the last query used, and the resulting answer.
    last: Option<(Vec<u8>, Answer)>,
}

impl WatchedFile {
    /// Reads the file. `port` applies to the lines without a port.
    pub async fn query(
        &mut self,
        folder: &Path,
        name: &str,
        port: Option<u16>,
    ) -> Result<Answer, String> {
        // Read the time first, so that old content never gets the time of its replacement.
        let written = written(folder.join(name)).await;
        let mut bytes = read(folder, name).await?;
        if let Some((_, answer)) = self.last.as_ref().filter(|(last, _)| *last == bytes) {
            return Ok(Answer { written, ..answer.clone() });
        }
        for _ in 0..SETTLE_ATTEMPTS {
            tokio::time::sleep(SETTLE_TIME).await;
            let again = read(folder, name).await?;
            if again == bytes {
                let text = decode(again)
                    .map_err(|error| format!("{}; {}", error.in_file(name), TextError::HINT))?;
                let answer = match parse(&text, port) {
                    Ok(entries) => Answer { entries, ..Answer::default() },
                    Err(error) => Answer::failed(format!("{name}: {error}")),
                };
                self.last = Some((bytes, answer.clone()));
                return Ok(Answer { written, ..answer });
            }
            bytes = again;
        }
        Err(format!("{name} keeps changing; write a new file and rename it"))
    }
}

/// Parses lines of the form `ADDRESS[:PORT] [WEIGHT]`. One invalid line invalidates the file, because the file may be
/// truncated. An error never quotes the line, because the folder also holds private keys.
fn parse(text: &str, port: Option<u16>) -> Result<Vec<Entry>, String> {
    let mut entries = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(address) = words.next() else { continue };
        let address = parse_endpoint(address).map_err(|_| {
            format!(
                "line {number} does not begin with an IP address; write ADDRESS[:PORT] [WEIGHT]"
            )
        })?;
        let weight = words.next().map(|word| {
            let weight = word
                .parse()
                .ok()
                .filter(|weight: &u16| limits::WEIGHT.contains(&u32::from(*weight)));
            weight.ok_or(format!(
                "line {number} has an invalid weight; write 0 to {}",
                limits::WEIGHT.end()
            ))
        });
        entries.push(Entry::new(address, port, weight.transpose()?));
        if words.next().is_some() {
            return Err(format!("line {number} has text after the weight; begin a comment with #"));
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(address: &str, weight: Option<u16>) -> Entry {
        Entry { address: address.parse().unwrap(), rank: 0, weight }
    }

    #[test]
    fn file_may_have_bom_crlf_and_comments() {
        let text = "\u{feff}# web\r\n10.0.0.1:81\t5 # old\r\n\r\n  10.0.0.2\r\n[2001:db8::1]:82 0";
        let expected = [
            entry("10.0.0.1:81", Some(5)),
            entry("10.0.0.2:80", None),
            entry("[2001:db8::1]:82", Some(0)),
        ];
        assert_eq!(parse(&decode(text.into()).unwrap(), Some(80)).unwrap(), expected);
    }

    #[test]
    fn invalid_line_is_numbered_but_not_quoted() {
        for (line, cause) in [
            ("10.0.", "IP address"),
            ("secret", "IP address"),
            ("10.0.0.2 1001", "weight"),
            ("10.0.0.2 1 secret", "after"),
        ] {
            let error = parse(&format!("10.0.0.1\n{line}"), None).unwrap_err();
            assert!(
                error.starts_with("line 2 ") && error.contains(cause) && !error.contains("secret"),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn half_written_file_is_not_used() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web");
        std::fs::write(&path, "10.0.0.1:8").unwrap();
        let finish_writing = async {
            tokio::time::sleep(SETTLE_TIME / 2).await;
            std::fs::write(&path, "10.0.0.1:80\n").unwrap();
        };
        let mut file = WatchedFile::default();
        let (answer, ()) = tokio::join!(file.query(folder.path(), "web", None), finish_writing);
        assert_eq!(answer.unwrap().entries, [entry("10.0.0.1:80", None)]);
    }

    #[tokio::test]
    async fn fifo_and_huge_file_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        nix::unistd::mkfifo(&folder.path().join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::fs::write(folder.path().join("huge"), vec![b'#'; MAX_BYTES as usize + 1]).unwrap();
        for (name, cause) in
            [("fifo", "not a regular file"), ("huge", "larger than"), ("absent", "No such file")]
        {
            assert!(read(folder.path(), name).await.unwrap_err().contains(cause), "{name}");
        }
    }
}
