//! Checks that docs/configuration.md matches the key table, and that the examples on other pages are valid. The key
//! table (`config/keys.rs` in the schema crate) defines the type, range and default of every configuration key.

use std::path::Path;

use holdfast_config::{FileKind, kind_of, parse_cluster, parse_node, reference};

#[test]
fn configuration_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let expected = reference::markdown();
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(&path, &expected).expect("cannot write docs/configuration.md");
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        found == expected,
        "docs/configuration.md does not match the key table; regenerate it with \
         HOLDFAST_WRITE_DOCS=1 cargo test -p holdfast-config reference"
    );
}

/// Examples that users copy from the documentation must work.
#[test]
fn documented_examples_are_valid() {
    for page in
        ["docs/tutorials/quickstart.md", "docs/how-to/install.md", "docs/how-to/listeners.md"]
    {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page);
        let text = std::fs::read_to_string(path).expect("cannot read the page");
        let examples = text.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next());
        let mut checked = 0;
        for example in examples {
            let errors = match kind_of(example) {
                Some(FileKind::Node) => parse_node(example, page).err(),
                Some(FileKind::Cluster) => parse_cluster(example, page).err(),
                None => panic!("{page}: an example without `kind`:\n{example}"),
            };
            if let Some(errors) = errors {
                panic!("{errors}");
            }
            checked += 1;
        }
        assert!(checked > 0, "{page} has no example");
    }
}
