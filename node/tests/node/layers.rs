//! Checks that the imports within a crate run one way, in the order that docs/ARCHITECTURE.md shows. Cargo enforces the
//! order of the crates.

use std::path::{Path, PathBuf};

/// A module's path below its crate's root.
type Module = Vec<String>;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns the names in each row of a table in docs/ARCHITECTURE.md, without those of the last column.
fn documented_rows(name: &str) -> Vec<Vec<String>> {
    let page = std::fs::read_to_string(repository().join("docs/ARCHITECTURE.md")).unwrap();
    let rest = page.split_once(&format!("## Layers of `{name}`")).unwrap().1;
    let rows = rest.split("\n#").next().unwrap().lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| row.rsplit_once(" | ").unwrap().0)
        .map(|cells| cells.split('`').skip(1).step_by(2).map(str::to_owned).collect())
        .collect()
}

/// Returns the modules of a row. A row that begins with `folder/` lists the modules of that folder.
fn modules(row: &[String]) -> Vec<Module> {
    let Some(folder) = row[0].strip_suffix('/') else {
        return row.iter().map(|name| vec![name.clone()]).collect();
    };
    // List the folder itself last, because its `mod.rs` may import all of its modules.
    let inner = row[1..].iter().map(|name| vec![folder.to_owned(), name.clone()]);
    inner.chain([vec![folder.to_owned()]]).collect()
}

fn source_files(folder: &Path, found: &mut Vec<PathBuf>) {
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let is_exempt = name.contains("test") || ["bin", "lib", "main", "fixture"].contains(&name);
        match path.is_dir() {
            _ if is_exempt => {}
            true => source_files(&path, found),
            false => {
                found.extend(Some(path).filter(|path| path.extension().is_some_and(|e| e == "rs")))
            }
        }
    }
}

/// Expands a path or a `use` tree at the start of `text`, and returns the rest of the text.
fn expand<'t>(mut text: &'t str, mut path: Module, paths: &mut Vec<Module>) -> &'t str {
    loop {
        text = text.trim_start();
        if let Some(mut rest) = text.strip_prefix('{') {
            while !rest.starts_with('}') {
                rest = expand(rest, path.clone(), paths);
                rest = rest[rest.find([',', '}']).unwrap()..].trim_start_matches([',', ' ', '\n']);
            }
            return &rest[1..];
        }
        let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
        match &text[..end] {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            name => path.push(name.to_owned()),
        }
        let Some(rest) = text[end..].strip_prefix("::") else {
            paths.push(path);
            return &text[end..];
        };
        text = rest;
    }
}

/// The paths within the crate that a module's code uses. Comments and inline tests do not count.
fn imports(source: &str, module: &Module) -> Vec<Module> {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines: Vec<&str> = product.lines().filter(|l| !l.trim_start().starts_with("//")).collect();
    let (code, mut paths) = (lines.join("\n"), Vec::new());
    let mut rest = code.as_str();
    while let Some(start) = ["crate::", "super::"].iter().filter_map(|root| rest.find(root)).min() {
        rest = expand(&rest[start..], module.clone(), &mut paths);
    }
    paths
}

/// Returns a message for each forbidden import in `module`. An import is forbidden if its target comes later in
/// `order`.
fn violations(order: &[Module], module: &Module, source: &str) -> Vec<String> {
    let rank = |path: &Module| order.iter().position(|listed| path.starts_with(listed));
    let has_modules = |layer: &Module| order.iter().any(|m| m != layer && m.starts_with(layer));
    let own = rank(module).filter(|own| order[*own] == *module || !has_modules(&order[*own]));
    let Some(own) = own else { return vec![format!("{} is not listed", module.join("::"))] };
    // Permit imports from the `mod.rs` of the module's own folder, although that file comes later in `order`.
    let is_upward = |path: &Module| {
        rank(path).is_some_and(|target| target > own && !module.starts_with(&order[target]))
    };
    let upward = imports(source, module).into_iter().filter(is_upward);
    upward.map(|path| format!("{} imports {}", module.join("::"), path.join("::"))).collect()
}

fn assert_one_way(name: &str, order: &[Module]) {
    let (root, mut files) = (repository().join(name).join("src"), Vec::new());
    source_files(&root, &mut files);
    let mut found = Vec::new();
    for file in files {
        let relative = file.strip_prefix(&root).unwrap().with_extension("");
        let names = relative.iter().map(|name| name.to_str().unwrap().to_owned());
        let module: Module = names.filter(|name| name != "mod").collect();
        found.extend(violations(order, &module, &std::fs::read_to_string(&file).unwrap()));
    }
    for path in order.iter().map(|module| root.join(module.join("/"))) {
        assert!(path.is_dir() || path.with_extension("rs").exists(), "{path:?} does not exist");
    }
    assert!(found.is_empty(), "imports against the documented order:\n{}", found.join("\n"));
}

#[test]
fn imports_within_each_layer_of_node_run_one_way() {
    for row in documented_rows("node") {
        assert_one_way(&row[0], &modules(&row[1..]));
    }
}

#[test]
fn imports_of_other_crates_run_one_way() {
    for name in ["director", "state-store", "cli"] {
        let order: Vec<_> = documented_rows(name).iter().flat_map(|row| modules(row)).collect();
        assert_one_way(name, &order);
    }
}

#[test]
fn upward_imports_and_unlisted_modules_are_found() {
    let module = |path: &str| path.split("::").map(str::to_owned).collect::<Module>();
    let order = ["low::a", "low::b", "low", "high::c", "high"].map(module);
    let found = |path: &str, source: &str| violations(&order, &module(path), source);
    assert_eq!(found("low::b", "use super::a::X;\n// crate::high::c\nuse super::Y;"), [""; 0]);
    assert_eq!(found("low::a", "use super::{Y, b::{X, Z}};").len(), 2);
    assert_eq!(found("low::a::x", "super::super::b::f()"), ["low::a::x imports low::b::f"]);
    assert_eq!(found("low", "use crate::{low::a, high::Y};"), ["low imports high::Y"]);
    assert_eq!(found("low::new", ""), ["low::new is not listed"]);
}
