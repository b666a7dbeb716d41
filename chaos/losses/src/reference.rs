//! Generates the tables of `docs/concepts/limitations.md`.

use crate::{Cause, Kind, Row};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/concepts/limitations.md");
const MARKER: &str = "<!-- `make generate` writes the rest from chaos/losses/src/table.rs. -->\n";

fn tables() -> String {
    let head = |title, last| {
        format!("\n## {title}\n\n| name | affected traffic | cause | {last} |\n|---|---|---|---|\n")
    };
    let mut faults = head("Known faults", "limit in the lab");
    let mut inherent = head("Inherent losses", "why no design avoids it");
    for cause in Cause::ALL {
        let Row { kind, harm, reason, one_in, .. } = cause.row();
        let (table, last) = match kind {
            Kind::Inherent(why) => (&mut inherent, why.to_owned()),
            // No check permits this loss.
            Kind::KnownFault if *cause == Cause::Saturated => (&mut faults, "no loss".to_owned()),
            Kind::KnownFault if one_in > 1 => (&mut faults, format!("1 in {one_in}")),
            Kind::KnownFault => (&mut faults, "-".to_owned()),
        };
        *table += &format!("| `{cause:?}` | {harm} | {reason} | {last} |\n");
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
            "docs/concepts/limitations.md is out of date: run `make generate`"
        );
    }
}
