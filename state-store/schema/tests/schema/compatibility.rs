//! Checks that the public names of earlier Holdfast releases still exist: commands, flags, configuration keys, metrics
//! and API routes. docs/compatibility.md promises that these names stay.
//!
//! Each file `promised/COMMIT.txt` lists the names that the reference pages (docs/cli.md, docs/configuration.md,
//! docs/metrics.md) and the admin API had at that commit. Separate tests check that the pages match the program.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = repo_root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The first `columns` cells of each table row in a page, prefixed with the heading of their section.
fn rows(page: &str, columns: usize) -> BTreeSet<String> {
    let (mut rows, mut heading) = (BTreeSet::new(), String::new());
    for line in read(Path::new("docs").join(page)).lines() {
        if line.starts_with('#') {
            heading = line.trim_start_matches('#').trim().replace('`', "");
            rows.insert(heading.clone());
        } else if let Some(row) = line.strip_prefix("| ") {
            let cells = row.replace('`', "");
            let cells: Vec<&str> = cells.split(" | ").take(columns).map(str::trim).collect();
            rows.insert(format!("{heading}: {}", cells.join(" ").trim_end()));
        }
    }
    rows
}

/// Lists every route of the admin API as `METHOD PATH`.
fn routes() -> BTreeSet<String> {
    let code = read("node/src/admin/server.rs");
    let mut routes = BTreeSet::new();
    for route in code.split(".route(").skip(1) {
        let (path, handlers) = route.split_once(',').expect("a route has a path and handlers");
        let handlers = handlers.split('\n').next().unwrap_or(handlers);
        for method in ["get", "post", "put", "delete"] {
            let begins = |at: usize| !handlers[..at].ends_with(|c: char| c.is_alphanumeric());
            if handlers.match_indices(&format!("{method}(")).any(|(at, _)| begins(at)) {
                let path = path.trim().trim_matches('"');
                routes.insert(format!("admin API: {} {path}", method.to_uppercase()));
            }
        }
    }
    routes
}

#[test]
fn public_names_of_earlier_releases_still_exist() {
    let mut existing = routes();
    // For a flag, ignore the placeholder for its value. For a metric, compare the type and labels as well as the name.
    let bare = |row: String| match row.split_once(": --") {
        Some((command, flag)) => {
            format!("{command}: --{}", flag.split(' ').next().unwrap_or_default())
        }
        None => row,
    };
    // A flag that has gained a short name still counts under its long name.
    let long = |row: &String| {
        let (command, flags) = row.split_once(": -")?;
        let (_, long) = flags.split_once(", --")?;
        Some(format!("{command}: --{long}"))
    };
    let commands = rows("cli.md", 1);
    existing.extend(commands.iter().filter_map(long).map(bare));
    existing.extend(commands.into_iter().map(bare));
    existing.extend(rows("configuration.md", 1));
    existing.extend(rows("metrics.md", 3));
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/promised");
    let mut releases = 0;
    for file in std::fs::read_dir(dir).unwrap() {
        let promised = std::fs::read_to_string(file.unwrap().path()).unwrap();
        assert!(promised.lines().count() > 250, "the list of promised names is incomplete");
        let missing: Vec<&str> =
            promised.lines().filter(|line| !existing.contains(*line)).collect();
        assert!(
            missing.is_empty(),
            "names promised in docs/compatibility.md are missing:\n{}",
            missing.join("\n")
        );
        releases += 1;
    }
    assert!(releases > 0);
}
