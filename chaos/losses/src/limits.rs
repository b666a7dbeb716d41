//! Checks that every row has a limit, and that a checker applies it.

use std::path::Path;

use crate::{Cause, NOT_PERMITTED, Row};

/// The Rust code at `path`, without its tests.
fn code(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return String::new();
    }
    if path.is_dir() {
        return path.read_dir().unwrap().map(|entry| code(&entry.unwrap().path())).collect();
    }
    let text = std::fs::read_to_string(path).unwrap();
    text.split("mod tests {").next().unwrap().to_owned()
}

#[test]
fn every_row_has_an_enforced_limit() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let [lab, simulation] =
        ["../src/scenario", "../simulation/src"].map(|dir| code(&root.join(dir)));
    for cause in Cause::ALL {
        let Row { one_in, rates, scope, .. } = cause.row();
        assert!(one_in > 1 || !rates.is_empty() || !scope.is_empty(), "{cause:?} has no limit");
        let name = format!("Cause::{cause:?}");
        assert!(one_in == 1 || lab.contains(&name), "the lab does not count {name}");
        assert!(rates.is_empty() || simulation.contains(&name), "no simulation counts {name}");
        let condition = format!("{cause:?}.applies_if(");
        let is_confined = |code: &str| code.replace(char::is_whitespace, "").contains(&condition);
        assert!(
            matches!(scope, "" | NOT_PERMITTED) || is_confined(&lab) || is_confined(&simulation),
            "no condition confines {name} to its scope"
        );
    }
}
