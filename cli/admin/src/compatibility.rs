//! Checks that the public names of earlier Holdfast releases still exist: commands, flags, configuration keys, metrics
//! and API routes. docs/reference/compatibility.md promises that these names stay.
//!
//! Each file `promised/COMMIT.txt` lists the names that a release added to the reference pages (docs/cli.md,
//! docs/configuration.md, docs/metrics.md, docs/proxy-metrics.md) and the admin API. `HOLDFAST_WRITE_PROMISED=COMMIT`
//! records a release. Separate tests check that the pages match the program.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::Route;

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = repo_root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Collects the public names on a reference page. These are the commands in its headings, and one `HEADING: NAME` for
/// each table row. A metric's name includes its type and labels. For a flag, only the long name is kept.
fn rows(page: &str) -> BTreeSet<String> {
    let (mut rows, mut heading) = (BTreeSet::new(), String::new());
    let text = read(Path::new("docs").join(page)).replace('`', "");
    let lines: Vec<&str> = text.lines().chain([""]).collect();
    for pair in lines.windows(2) {
        if pair[0].starts_with('#') {
            heading = pair[0].trim_start_matches('#').trim().to_owned();
            if page == "cli.md" && heading.starts_with("holdfast") {
                rows.insert(heading.clone());
            }
        } else if let Some(row) = pair[0].strip_prefix("| ").filter(|_| !pair[1].starts_with("|-"))
        {
            let columns = if row.starts_with("holdfast_") { 3 } else { 1 };
            let cells: Vec<&str> = row.split(" | ").take(columns).map(str::trim).collect();
            let name = cells.join(" ");
            let flag = name.split(' ').find(|word| word.starts_with("--"));
            rows.insert(format!(
                "{heading}: {}",
                flag.unwrap_or(name.trim_end()).replace("\\|", "|")
            ));
        }
    }
    rows
}

/// Lists every route of the admin API as `METHOD PATH`.
fn routes() -> BTreeSet<String> {
    let name = |route: &Route| format!("admin API: {} {}", route.method(), route.path());
    Route::ALL.iter().map(name).collect()
}

#[test]
fn public_names_of_earlier_releases_still_exist() {
    let mut existing = routes();
    existing.extend(
        ["cli.md", "configuration.md", "metrics.md", "proxy-metrics.md"].into_iter().flat_map(rows),
    );
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/promised");
    let new = std::env::var("HOLDFAST_WRITE_PROMISED").ok().map(|commit| dir.join(commit + ".txt"));
    let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let lists: String = files.filter(|file| Some(file) != new.as_ref()).map(read).collect();
    let promised: BTreeSet<String> = lists.lines().map(str::to_owned).collect();
    let lines = |names: BTreeSet<String>| String::from_iter(names.into_iter().map(|n| n + "\n"));
    assert!(promised.len() >= 1_448, "the list of promised names is incomplete");
    let missing = lines(&promised - &existing);
    assert!(
        missing.is_empty(),
        "names promised in docs/reference/compatibility.md are missing:\n{missing}"
    );
    if let Some(file) = new {
        std::fs::write(file, lines(&existing - &promised)).unwrap();
    }
}
