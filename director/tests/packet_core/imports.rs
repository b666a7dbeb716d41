//! Tests that each of the session table's folders imports only from lower layers. `node/tests/node/layers.rs` checks the
//! rest of the crate.

use std::path::{Path, PathBuf};

/// The folders of the session table, from the lowest layer to the highest.
const LAYERS: [&str; 3] = ["storage", "lifecycle", "replication"];

/// The source files of a module, without its tests.
fn sources(module: &Path) -> Vec<PathBuf> {
    if module.file_stem().is_some_and(|name| name == "tests") {
        Vec::new()
    } else if module.is_dir() {
        std::fs::read_dir(module)
            .unwrap()
            .flat_map(|entry| sources(&entry.unwrap().path()))
            .collect()
    } else {
        vec![module.with_extension("rs")]
    }
}

#[test]
fn no_module_imports_a_higher_layer() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/session");
    let mut upward = Vec::new();
    for (level, layer) in LAYERS.iter().enumerate() {
        for file in sources(&root.join(layer)) {
            let text = std::fs::read_to_string(&file).unwrap();
            let product = text.split("\nmod tests {").next().unwrap();
            for line in product.lines().filter(|line| !line.trim_start().starts_with("//")) {
                let path = |higher| format!("crate::session::{higher}::");
                if LAYERS[level + 1..].iter().any(|higher| line.contains(&path(higher))) {
                    upward.push(format!("{}: {line}", file.display()));
                }
            }
        }
    }
    assert!(upward.is_empty(), "{upward:#?}");
}
