//! Reads the password files and error pages that the configuration names, and reads them again when they change.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use holdfast_config::{TextError, decode, decode_lossy};
use holdfast_schema::config::check_name;
use parking_lot::Mutex;

use crate::passwords::Passwords;

const MAX_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Page,
    Passwords,
}

/// The files in use.
pub(crate) struct Files {
    folder: PathBuf,
    used: Mutex<BTreeMap<(String, Kind), Weak<File>>>,
}

pub(crate) struct File {
    pub path: PathBuf,
    kind: Kind,
    content: Mutex<Content>,
}

#[derive(Default)]
struct Content {
    /// The inode, the size and the time of the last change.
    version: Option<(u64, u64, i64, i64)>,
    page: Option<Bytes>,
    passwords: Option<Arc<Passwords>>,
    problem: Option<String>,
}

impl Files {
    pub fn new(folder: PathBuf) -> Files {
        Files { folder, used: Mutex::default() }
    }

    pub fn page(&self, name: &str) -> Result<Arc<File>> {
        self.open(name, Kind::Page)
    }

    pub fn passwords(&self, name: &str) -> Result<Arc<File>> {
        self.open(name, Kind::Passwords)
    }

    fn open(&self, name: &str, kind: Kind) -> Result<Arc<File>> {
        // A valid name has no slash and does not begin with a dot, so it cannot lead out of the folder.
        check_name(name).map_err(|error| anyhow!("a file name {error}"))?;
        let mut used = self.used.lock();
        let known = used.entry((name.to_owned(), kind)).or_default();
        Ok(known.upgrade().unwrap_or_else(|| {
            let file =
                Arc::new(File { path: self.folder.join(name), kind, content: Mutex::default() });
            file.reload();
            *known = Arc::downgrade(&file);
            file
        }))
    }

    /// The names of the password files that failed to load or contain no users.
    pub fn failed_password_files(&self) -> Vec<String> {
        let has_failed = |file: Arc<File>| {
            file.kind == Kind::Passwords && file.passwords().is_none_or(|all| all.is_empty())
        };
        let used = self.used.lock();
        used.iter()
            .filter(|(_, file)| file.upgrade().is_some_and(has_failed))
            .map(|((name, _), _)| name.clone())
            .collect()
    }

    /// Reads the files that have changed, and returns the problems of all files.
    pub fn reload(&self) -> Vec<String> {
        let mut used = self.used.lock();
        used.retain(|_, file| file.strong_count() > 0);
        used.values().filter_map(|file| file.upgrade()?.reload()).collect()
    }
}

impl File {
    pub fn page(&self) -> Option<Bytes> {
        self.content.lock().page.clone()
    }

    pub fn passwords(&self) -> Option<Arc<Passwords>> {
        self.content.lock().passwords.clone()
    }

    fn reload(&self) -> Option<String> {
        let version =
            self.path.metadata().ok().map(|m| (m.ino(), m.size(), m.ctime(), m.ctime_nsec()));
        if version.is_none() || version != self.content.lock().version {
            let content =
                self.read().map(|content| Content { version, ..content }).unwrap_or_else(|error| {
                    let effect = match self.kind {
                        Kind::Page => "errors have their usual text",
                        Kind::Passwords => "requests that need a password receive status 503",
                    };
                    let problem =
                        format!("cannot read {}, so {effect}: {error}", self.path.display());
                    Content { problem: Some(problem), ..Content::default() }
                });
            let problem = content.problem.clone();
            let old = std::mem::replace(&mut *self.content.lock(), content);
            if let Some(problem) = problem.filter(|new| old.problem.as_ref() != Some(new)) {
                tracing::warn!("{problem}");
            }
        }
        self.content.lock().problem.clone()
    }

    fn read(&self) -> Result<Content> {
        // Without O_NONBLOCK, opening a FIFO would block this thread for ever.
        let file =
            std::fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&self.path)?;
        let metadata = file.metadata()?;
        ensure!(metadata.is_file(), "it is not a regular file");
        ensure!(metadata.len() <= MAX_BYTES, "it is larger than {} MiB", MAX_BYTES >> 20);
        let mut bytes = Vec::new();
        file.take(MAX_BYTES).read_to_end(&mut bytes)?;
        // A comment or a name in Latin-1 must not lock out all users.
        let text = if self.kind == Kind::Passwords { decode_lossy(&bytes) } else { decode(bytes) };
        let text = text.map_err(|_| anyhow!("it is not UTF-8 text; {}", TextError::HINT))?;
        let (passwords, problem) = Passwords::parse(&text);
        if self.kind == Kind::Page {
            // Error pages and password files share a folder. A user with the role `editor` must not be able to publish
            // password hashes by naming their file as an error page.
            ensure!(passwords.is_empty(), "it is a password file");
            return Ok(Content { page: Some(text.into()), ..Content::default() });
        }
        let problem = problem.map(|problem| format!("{}: {problem}", self.path.display()));
        Ok(Content { passwords: Some(Arc::new(passwords)), problem, ..Content::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_file_is_not_served_as_a_page() {
        let folder = tempfile::tempdir().unwrap();
        let hash = bcrypt::hash("secret", 4).unwrap();
        std::fs::write(folder.path().join("users.txt"), format!("ada:{hash}\n")).unwrap();
        std::fs::write(folder.path().join("sorry.txt"), "Sorry: maintenance\n").unwrap();
        let files = Files::new(folder.path().to_owned());
        let pages = ["users.txt", "sorry.txt"].map(|name| files.page(name).unwrap());
        assert_eq!(pages.each_ref().map(|file| file.page().is_some()), [false, true]);
        assert!(files.reload()[0].ends_with("it is a password file"));
    }
}
