//! Sends the same exchanges through Holdfast, nginx and haproxy, and compares what the client and the backend receive.
//!
//! `peers.txt` records the outcomes of nginx and haproxy. Where they agree, Holdfast must have the same outcome.
//! `holdfast.txt` records Holdfast's outcome for the exceptions, and for cases in which nginx and haproxy disagree. See
//! docs/reference/http.md for the reasons for the exceptions.
//!
//! Each row in `rows` scripts a client and a backend, and runs with every applicable combination of HTTP versions and
//! TLS. The test needs root. To match Holdfast, nginx and haproxy are configured to stream bodies, pool connections and
//! abort abandoned requests (haproxy's `option abortonclose`). nginx reaches HTTP/2 backends with `grpc_pass`.
//!
//! `make test` compares Holdfast with the recorded outcomes, which `make test-peers` verifies. To record new or changed
//! rows, select them by a part of their name:
//!
//! ```sh
//! HOLDFAST_ROWS="early response" HOLDFAST_WRITE_PEERS=1 make test-peers
//! ```
//!
//! # Where nginx and haproxy disagree
//!
//! | situation | nginx | haproxy | Holdfast |
//! |---|---|---|---|
//! | A connection to a backend is refused, or is not ready in time. | 502, or 504 | 503, or a reset | 502 |
//! | A client stalls within a request's body. | closes | 504 | 408 |
//! | A backend stalls within a request's body. | 504, or a reset | mostly a reset | 504 |
//! | A backend sends 102 or 103 to an HTTP/1.1 or HTTP/2 client. | takes it as final, or 502 | forwards it | drops it |
//! | A response ends before the request's body does. | aborts the request | forwards the rest | aborts the request |

mod access_log;
mod cell;
mod certificates;
mod endpoint;
mod namespace;
mod proxies;
mod record;
mod rows;
mod script;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::{env, fs};

use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet, spawn_blocking, unconstrained};

use self::cell::Cell;
use self::certificates::Certificates;
use self::proxies::{Product, Setup};
use self::record::{Entry, PEERS, Record};
use self::script::{Route, Row};
use crate::support::raise_descriptor_limit;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/proxy/comparison");

/// The number of rows that run at once. A row spends most of its time waiting.
const CONCURRENT_ROWS: usize = 12;

/// The number of times that nginx and haproxy run each row. Rows are repeated because races in these programs can
/// change the outcome from run to run.
const ROUNDS: usize = 4;

/// Returns the rows whose names contain the value of `HOLDFAST_ROWS`, or all rows if that variable is not set.
fn selected(rows: &'static [Row]) -> Vec<&'static Row> {
    let filter = env::var("HOLDFAST_ROWS").unwrap_or_default();
    rows.iter().filter(|row| row.name.contains(&filter)).collect()
}

fn read(file: &str) -> String {
    fs::read_to_string(format!("{DIRECTORY}/{file}")).unwrap()
}

#[derive(Default)]
struct Results {
    entries: Vec<(&'static Row, Entry)>,
    log_faults: BTreeSet<String>,
}

fn run(product: Product, rows: &[&'static Row]) -> Results {
    raise_descriptor_limit();
    let label = format!("{product:?}").to_lowercase();
    namespace::isolated(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let results = Rc::new(RefCell::new(Results::default()));
        LocalSet::new().block_on(&runtime, async {
            let (mut tasks, slots) = (JoinSet::new(), Rc::new(Semaphore::new(CONCURRENT_ROWS)));
            for (&row, number) in rows.iter().zip(1..) {
                let (slots, results, label) = (slots.clone(), results.clone(), label.clone());
                tasks.spawn_local(async move {
                    let _slot = slots.acquire().await;
                    let host = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + number);
                    run_row(product, row, host, &label, &results).await;
                });
            }
            tasks.join_all().await;
        });
        results.take()
    })
}

async fn run_row(
    product: Product,
    row: &'static Row,
    host: Ipv4Addr,
    label: &str,
    results: &RefCell<Results>,
) {
    let certificates = Rc::new(Certificates::issue(row));
    let setup = Setup { product, row, certificates: &certificates, host };
    let running = setup.start().await;
    let mut cells = JoinSet::new();
    for &route in &row.routes {
        let (addresses, certificates) = (setup.addresses(route), certificates.clone());
        let logs = running.directory.path().to_owned();
        // Disable tokio's task budget. It could interrupt a step before its data is written, and the next step may
        // close the connection.
        cells.spawn_local(unconstrained(async move {
            let mut cell = Cell::new(row, route, addresses, &certificates).await;
            cell.run(addresses.proxy).await;
            let log_fault = match product {
                Product::Holdfast => access_log::check(&cell, &row.steps, &logs).await,
                _ => None,
            };
            (route, cell.outcome(), log_fault)
        }));
    }
    for (route, outcome, log_fault) in cells.join_all().await {
        let mut results = results.borrow_mut();
        results.entries.push((row, Entry { route, label: label.into(), outcome }));
        let place = format!("{}, {} > {}", row.name, route.client, route.backend);
        results.log_faults.extend(log_fault.map(|fault| format!("{place}: {fault}\n")));
    }
    spawn_blocking(move || drop(running)).await.unwrap();
}

/// Returns what the client and the backend observed with nginx and haproxy. An element is `None` if the two programs'
/// recorded outcomes differ.
fn consensus<'r>(peers: &'r Record, row: &Row, route: Route) -> [Option<BTreeSet<&'r String>>; 2] {
    [0, 1].map(|side| {
        let [first, second] = PEERS.map(|peer| {
            let entries =
                peers.entries(row).filter(|entry| entry.route == route && entry.label == peer);
            entries.map(|entry| &entry.outcome.0[side]).collect::<BTreeSet<_>>()
        });
        assert!(
            !first.is_empty() && !second.is_empty(),
            "peers.txt lacks the row \"{}\"",
            row.name
        );
        (first == second).then_some(first)
    })
}

#[test]
fn holdfast_behaves_like_the_peers() {
    if !holdfast_test_support::privileged() {
        return;
    }
    let rows: &[Row] = rows::all().leak();
    let [peers, own] = ["peers.txt", "holdfast.txt"].map(|file| Record::parse(&read(file), rows));
    let results = run(Product::Holdfast, &selected(rows));
    let mut differences = Record::default();
    for (row, entry) in results.entries {
        let [of_peers, listed] = [&peers, &own].map(|record| {
            record.entries(row).filter(|other| other.route == entry.route).collect::<Vec<_>>()
        });
        let is_right = if listed.is_empty() {
            let mut sides = consensus(&peers, row, entry.route).into_iter().zip(&entry.outcome.0);
            sides.all(|(agreed, outcome)| agreed.is_some_and(|agreed| agreed.contains(outcome)))
        } else {
            listed.iter().any(|listed| listed.outcome == entry.outcome)
        };
        if !is_right {
            of_peers
                .into_iter()
                .chain(listed)
                .for_each(|other| differences.insert(row, other.clone()));
            differences.insert(row, entry);
        }
    }
    assert!(
        differences.is_empty() && results.log_faults.is_empty(),
        "unexpected outcomes:\n{}\nfaults in the access log:\n{}",
        differences.format(rows),
        results.log_faults.into_iter().collect::<String>(),
    );
}

#[test]
fn manual_explains_every_departure_from_both_peers() {
    let rows = rows::all();
    let [peers, own] = ["peers.txt", "holdfast.txt"].map(|file| Record::parse(&read(file), &rows));
    let mut exceptions = BTreeSet::new();
    for row in &rows {
        for entry in own.entries(row) {
            let mut sides = consensus(&peers, row, entry.route).into_iter().zip(&entry.outcome.0);
            if sides.any(|(agreed, outcome)| agreed.is_some_and(|agreed| !agreed.contains(outcome)))
            {
                assert_ne!(
                    entry.label, "choice",
                    "both peers contradict {entry:?} in \"{}\"",
                    row.name
                );
                exceptions.insert(entry.label.as_str());
            }
        }
    }
    let manual = read("../../../../../docs/reference/http.md");
    let (_, table) = manual.split_once("## Differences from nginx and haproxy").unwrap();
    let explained = table.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(exceptions, explained.collect());
}

/// Compares nginx and haproxy with `peers.txt`. If `HOLDFAST_WRITE_PEERS` is set, records their outcomes for the
/// selected rows instead.
#[test]
#[ignore = "runs nginx and haproxy for several minutes"]
fn peers_behave_as_recorded() {
    let rows: &[Row] = rows::all().leak();
    let text = read("peers.txt");
    let recorded = Record::parse(&text, rows);
    let writes = env::var_os("HOLDFAST_WRITE_PEERS").is_some();
    let mut new = Record::default();
    for product in [Product::Nginx, Product::Haproxy] {
        let mut open = selected(rows);
        let mut confirmed = BTreeSet::new();
        let mut seen = Vec::new();
        for _ in 0..ROUNDS {
            for (row, entry) in run(product, &open).entries {
                if !writes && recorded.has(row, &entry) {
                    confirmed.insert((&row.name, entry.route));
                }
                seen.push((row, entry));
            }
            open.retain(|row| {
                row.routes.iter().any(|&route| !confirmed.contains(&(&row.name, route)))
            });
        }
        seen.retain(|(row, entry)| !confirmed.contains(&(&row.name, entry.route)));
        for (row, entry) in seen {
            new.insert(row, entry);
        }
    }
    if !writes {
        assert!(new.is_empty(), "outcomes that are not in peers.txt:\n{}", new.format(rows));
        return;
    }
    for row in rows {
        if new.entries(row).next().is_none() {
            recorded.entries(row).for_each(|entry| new.insert(row, entry.clone()));
        }
    }
    let legend: String =
        text.split_inclusive('\n').take_while(|line| line.starts_with('#')).collect();
    fs::write(format!("{DIRECTORY}/peers.txt"), format!("{legend}\n{}", new.format(rows))).unwrap();
}
