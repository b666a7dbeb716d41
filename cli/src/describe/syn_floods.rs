//! Formats SYN floods and the counts of SYN cookies for `status`, `explain` and the console.

use holdfast_admin::{ListenerStatus, SynStatus};

use crate::table::Table;

/// The cells of a table row: the defence, the flood's rate, and the counters `sent`, `accepted` and `rejected`.
pub fn cells(syns: &SynStatus) -> [String; 5] {
    [
        syns.defence.name().to_owned(),
        syns.flood_rate.map_or("no".to_owned(), |rate| format!("{rate}/s")),
        syns.sent.to_string(),
        syns.accepted.to_string(),
        syns.rejected.to_string(),
    ]
}

/// A table with one row for each listener or director, or `None` if no row is notable.
pub fn table(heading: &str, rows: &[(&String, &SynStatus)]) -> Option<String> {
    let mut table =
        Table::new(&[heading, "SYN DEFENCE", ">SYN FLOOD", ">SENT", ">ACCEPTED", ">REJECTED"]);
    for (name, syns) in rows {
        let [defence, flood, sent, accepted, rejected] = cells(syns);
        table.row([(*name).clone(), defence, flood, sent, accepted, rejected]);
    }
    rows.iter().any(|(_, syns)| syns.is_notable()).then(|| table.print())
}

/// The state to display for a listener: "refusing" if clients fail after accepting a SYN cookie, otherwise "SYN flood"
/// if the listener is flooded.
pub fn state(listener: &ListenerStatus) -> Option<&'static str> {
    let syns = listener.syns.as_ref()?;
    syns.failure.as_ref().map(|_| "refusing").or(syns.flood_rate.map(|_| "SYN flood"))
}
