//! Determines the commit from which a program is built.

use std::path::Path;
use std::process::Command;

const ABBREVIATION: usize = 12;

/// The commit, and the files that change with it.
#[derive(Debug, PartialEq, Eq)]
pub struct Source {
    pub commit: String,
    pub inputs: Vec<String>,
}

/// Takes the commit from the first of these that has one: the value of `HOLDFAST_COMMIT`, the text that `git archive`
/// has substituted, and the workspace's repository.
pub fn find(variable: Option<&str>, archived: &str, workspace: &Path) -> Source {
    let fixed = |commit: &str| Source { commit: commit.to_owned(), inputs: Vec::new() };
    let archived = archived.get(..ABBREVIATION).filter(|text| !text.starts_with('$'));
    let given = variable.filter(|text| !text.is_empty()).or(archived);
    given.map(fixed).or_else(|| checked_out(workspace)).unwrap_or_else(|| fixed("unknown"))
}

fn checked_out(workspace: &Path) -> Option<Source> {
    // Git would otherwise report the commit of an unrelated repository that contains the sources.
    if !workspace.join(".git").exists() {
        return None;
    }
    let abbreviation = format!("--abbrev={ABBREVIATION}");
    let commit =
        git(workspace, &["describe", "--always", "--dirty", "--exclude=*", &abbreviation])?;
    let branch = git(workspace, &["symbolic-ref", "--quiet", "HEAD"]);
    // A packed branch has no file, so only the log of HEAD shows its next commit.
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
    let inputs = names
        .filter_map(|name| git(workspace, &["rev-parse", "--git-path", name]))
        .filter_map(|path| workspace.join(path).canonicalize().ok())
        .filter_map(|path| path.into_os_string().into_string().ok());
    Some(Source { commit, inputs: inputs.collect() })
}

fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(directory).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const UNSUBSTITUTED: &str = "$Format:%H$\n";

    /// Commits a file with the given text, and returns the abbreviated commit.
    fn commit(repository: &Path, text: &str) -> String {
        fs::write(repository.join("file"), text).unwrap();
        let identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"];
        for command in [&["init"][..], &["add", "file"], &["commit", "--no-gpg-sign", "-m", text]] {
            git(repository, &[&identity[..], command].concat()).unwrap();
        }
        git(repository, &["rev-parse", "HEAD"]).unwrap()[..ABBREVIATION].to_owned()
    }

    #[test]
    fn new_commit_changes_an_input() {
        if !holdfast_test_support::installed(&["git"]) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let first = commit(dir.path(), "first");
        git(dir.path(), &["pack-refs", "--all"]).unwrap();
        let source = find(None, UNSUBSTITUTED, dir.path());
        assert_eq!(source.commit, first);
        let read = || source.inputs.iter().map(|file| fs::read(file).unwrap()).collect::<Vec<_>>();
        let before = read();
        let second = commit(dir.path(), "second");
        assert_ne!(read(), before);
        fs::write(dir.path().join("file"), "edited").unwrap();
        assert_eq!(find(Some(""), UNSUBSTITUTED, dir.path()).commit, format!("{second}-dirty"));
    }

    #[test]
    fn variable_and_archive_do_not_watch_git() {
        if !holdfast_test_support::installed(&["git"]) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        commit(dir.path(), "first");
        let archived = "0123456789abcdef0123456789abcdef01234567\n";
        for (variable, commit) in [(Some("given"), "given"), (None, "0123456789ab")] {
            let expected = Source { commit: commit.to_owned(), inputs: Vec::new() };
            assert_eq!(find(variable, archived, dir.path()), expected);
        }
    }

    #[test]
    fn enclosing_repository_is_ignored() {
        if !holdfast_test_support::installed(&["git"]) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        commit(dir.path(), "first");
        let copy = dir.path().join("copy");
        fs::create_dir(&copy).unwrap();
        assert_eq!(find(None, UNSUBSTITUTED, &copy).commit, "unknown");
    }
}
