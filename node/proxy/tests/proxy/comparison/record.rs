//! Reads and writes outcomes in the notation that `peers.txt` explains.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use super::script::{Protocol, Route, Row, Side};

/// What the client and the backend have received.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Outcome(pub [String; 2]);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    pub route: Route,
    /// The name of a proxy or of an exception. The label `choice` marks Holdfast's outcome where nginx and haproxy
    /// disagree.
    pub label: String,
    pub outcome: Outcome,
}

/// The entries of each row, keyed by row name.
#[derive(Default)]
pub struct Record(BTreeMap<String, BTreeSet<Entry>>);

pub const PEERS: [&str; 2] = ["nginx", "haproxy"];

impl Record {
    pub fn parse(text: &str, rows: &[Row]) -> Record {
        let (mut record, mut row) = (Record::default(), None);
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if !line.starts_with(' ') {
                // The lines of a row that no longer exists are ignored.
                row = rows.iter().find(|row| row.name == line);
                continue;
            }
            let Some(row) = row else { continue };
            let (key, outcome) = line.split_once(" : ").expect(line);
            let (client, backend) = outcome.split_once(" | ").expect(line);
            let [label, clients, ">", backends] = key.split_whitespace().collect::<Vec<_>>()[..]
            else {
                panic!("malformed line: {line}");
            };
            let labels = if label == "both" { &PEERS[..] } else { &[label] };
            for &route in row
                .routes
                .iter()
                .filter(|route| names(clients, route.client) && names(backends, route.backend))
            {
                for label in labels {
                    let outcome = Outcome([client.into(), backend.into()]);
                    record.insert(row, Entry { route, label: label.to_string(), outcome });
                }
            }
        }
        record
    }

    pub fn insert(&mut self, row: &Row, entry: Entry) {
        self.0.entry(row.name.clone()).or_default().insert(entry);
    }

    pub fn entries(&self, row: &Row) -> impl Iterator<Item = &Entry> {
        self.0.get(&row.name).into_iter().flatten()
    }

    pub fn has(&self, row: &Row, entry: &Entry) -> bool {
        self.0.get(&row.name).is_some_and(|entries| entries.contains(entry))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn format(&self, rows: &[Row]) -> String {
        let mut text = String::new();
        for row in rows.iter().filter(|row| self.0.contains_key(&row.name)) {
            let mut backends: BTreeMap<_, BTreeSet<Protocol>> = BTreeMap::new();
            for entry in self.entries(row) {
                let is_common = PEERS.contains(&entry.label.as_str())
                    && PEERS.iter().all(|peer| {
                        self.has(row, &Entry { label: peer.to_string(), ..entry.clone() })
                    });
                let label = if is_common { "both" } else { &entry.label };
                backends
                    .entry((label, &entry.outcome, entry.route.client))
                    .or_default()
                    .insert(entry.route.backend);
            }
            let mut clients: BTreeMap<_, BTreeSet<Protocol>> = BTreeMap::new();
            for ((label, outcome, client), backends) in backends {
                clients.entry((label, outcome, backends)).or_default().insert(client);
            }
            writeln!(text, "{}", row.name).unwrap();
            for ((label, Outcome([client, backend]), backends), clients) in clients {
                let routes = format!(
                    "{} > {}",
                    list(row, Side::Client, &clients),
                    list(row, Side::Backend, &backends)
                );
                writeln!(text, "  {label:7} {routes:19} : {client} | {backend}").unwrap();
            }
        }
        text
    }
}

fn names(list: &str, protocol: Protocol) -> bool {
    let name = protocol.to_string();
    list.split(',')
        .any(|item| item.strip_suffix('*').map_or(item == name, |prefix| name.starts_with(prefix)))
}

/// Formats a set of protocols. A wildcard is used only if it matches none of the row's protocols outside the set.
fn list(row: &Row, side: Side, protocols: &BTreeSet<Protocol>) -> String {
    let mut items: Vec<String> = Vec::new();
    for &protocol in protocols {
        let version = Protocol { tls: false, ..protocol };
        let is_exact = |pattern: &String| {
            let mut used = row.routes.iter().map(|route| route.of(side));
            names(pattern, protocol)
                && used.all(|other| !names(pattern, other) || protocols.contains(&other))
        };
        let patterns = ["*".into(), "1*".into(), format!("{version}*")];
        items.push(patterns.into_iter().find(is_exact).unwrap_or(protocol.to_string()));
    }
    items.dedup();
    items.join(",")
}
