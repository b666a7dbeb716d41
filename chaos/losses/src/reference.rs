//! Generates the tables of `docs/concepts/protection.md`.

use crate::{Cause, Kind, Row};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/concepts/protection.md");
const MARKER: &str = "<!-- `make generate` writes the rest from chaos/losses/src/table.rs. -->\n";

fn limit(row: Row) -> String {
    let rate: u64 = row.rates.iter().map(|(_, losses, _)| losses).sum();
    let parts = [
        (row.one_in > 1).then(|| format!("1 in {}", row.one_in)),
        (!row.rates.is_empty()).then(|| format!("budget {}", 2 * rate)),
        (!row.scope.is_empty()).then(|| row.scope.to_owned()),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join("; ")
}

fn tables() -> String {
    let head = "| name | affected traffic | cause | limit in the tests |";
    let mut faults = format!("\n## Known faults\n\n{head}\n|---|---|---|---|\n");
    let mut inherent = format!(
        "\n## Inherent losses\n\n{head} why no design avoids it |\n|---|---|---|---|---|\n"
    );
    for cause in Cause::ALL {
        let row = cause.row();
        let cells = format!("| `{cause:?}` | {} | {} | {} |", row.harm, row.reason, limit(row));
        match row.kind {
            Kind::KnownFault => faults += &format!("{cells}\n"),
            Kind::Inherent(why) => inherent += &format!("{cells} {why} |\n"),
        }
    }
    faults + &inherent
}

#[test]
fn limitations_reference_is_current() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (introduction, generated) = page.split_once(MARKER).unwrap();
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(PAGE, [introduction, MARKER, &tables()].concat()).unwrap();
    } else {
        assert!(
            generated == tables(),
            "docs/concepts/protection.md is out of date: run `make generate`"
        );
    }
}
