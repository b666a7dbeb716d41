//! Produces and applies the reports through which directors share their counts of young sessions, which are the
//! sessions that are not replicated yet. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};

use holdfast_schema::cluster::DirectorId;

use super::{Cell, Load, Subject};
use crate::tables::ForwardingTables;

/// A director's counts are dropped after it has sent no report for this many milliseconds. If the director has died,
/// the others replicate its young sessions, and count them as replicated sessions from then on.
const REPORT_LIFETIME_MS: u64 = 1_000;
/// The maximum number of client cells in one report. Further clients are limited only by the local counts until their
/// sessions are replicated.
pub(super) const MAX_CLIENT_CELLS: usize = 4_096;

/// One line for each cell that has something to report: the cell's identity, the numbers of young sessions that are
/// open and that are connected, and the nanoseconds of budget for new sessions that were used since the last report.
pub type LoadReport = Vec<(u64, [u32; 2], u64)>;

/// The young sessions that one director last reported.
#[derive(Default)]
struct Received {
    young: BTreeMap<u64, [u32; 2]>,
    at_ms: u64,
}

/// The state of the exchange of reports with the other directors.
#[derive(Default)]
pub struct LoadExchange {
    received: BTreeMap<DirectorId, Received>,
    /// The word of the clients' activity bitmap at which the next report begins, so that no cell is always left out.
    cursor: usize,
    /// Whether the last report had any lines.
    reported: bool,
}

/// Takes the line of a cell, unless the cell has nothing to report.
fn take_line(subject: Subject, cell: &Cell) -> Option<(u64, [u32; 2], u64)> {
    let young =
        cell.gauges.each_ref().map(|gauge| gauge.young.load(Relaxed).max(0).cast_unsigned());
    let used_ns =
        if cell.unreported_ns.load(Relaxed) > 0 { cell.unreported_ns.swap(0, Relaxed) } else { 0 };
    (young != [0, 0] || used_ns > 0).then_some((subject.encode(), young, used_ns))
}

fn add_remote(load: &Load, code: u64, counts: [u32; 2], sign: i32) {
    let Some(cell) = Subject::decode(code).and_then(|subject| load.cell(subject)) else { return };
    for (gauge, count) in cell.gauges.iter().zip(counts) {
        gauge.remote.fetch_add(count.cast_signed().wrapping_mul(sign), Relaxed);
    }
}

impl LoadExchange {
    /// Whether the last report of every director, including this one, was empty.
    pub fn is_idle(&self) -> bool {
        !self.reported && self.received.values().all(|received| received.young.is_empty())
    }

    /// Returns this director's next report, unless the other directors need none. Also drops outdated reports.
    pub fn report(
        &mut self,
        load: &Load,
        tables: &ForwardingTables,
        now_ms: u64,
    ) -> Option<LoadReport> {
        self.received.retain(|_, received| {
            let current = now_ms < received.at_ms + REPORT_LIFETIME_MS;
            if !current {
                received
                    .young
                    .iter()
                    .for_each(|(code, counts)| add_remote(load, *code, *counts, -1));
            }
            current
        });
        let (listeners, backends) = tables.counted();
        let subjects = listeners.iter().map(|id| Subject::Listener(*id));
        let subjects = subjects.chain(backends.iter().map(|id| Subject::Backend(*id)));
        let mut report: LoadReport =
            subjects.filter_map(|subject| take_line(subject, load.cell(subject)?)).collect();
        self.add_clients(load, &mut report);
        let is_needed = std::mem::replace(&mut self.reported, !report.is_empty()) || self.reported;
        is_needed.then_some(report)
    }

    fn add_clients(&mut self, load: &Load, report: &mut LoadReport) {
        let Some(clients) = load.clients.get() else { return };
        let words = clients.active.len();
        let limit = report.len() + MAX_CLIENT_CELLS;
        for position in (self.cursor..words).chain(0..self.cursor) {
            if report.len() >= limit {
                self.cursor = position;
                return;
            }
            let word = &clients.active[position];
            // Clear the bits before reading the cells, so that a concurrent change sets its bit again.
            let mut bits = if word.load(Relaxed) == 0 { 0 } else { word.swap(0, AcqRel) };
            while bits != 0 {
                let index = position * 64 + bits.trailing_zeros() as usize;
                bits &= bits - 1;
                if let Some(line) =
                    take_line(Subject::ClientCell(index as u32), &clients.cells[index])
                {
                    word.fetch_or(1 << (index % 64), Relaxed);
                    report.push(line);
                }
            }
        }
    }

    /// Applies another director's report, which replaces that director's previous report.
    pub fn apply(&mut self, load: &Load, from: DirectorId, report: &LoadReport, now_ns: u64) {
        let received = self.received.entry(from).or_default();
        let mut previous = std::mem::take(&mut received.young);
        received.at_ms = now_ns / 1_000_000;
        for (code, young, used_ns) in report {
            // A client's cell is missing until this director has the configuration that limits clients.
            let Some(cell) = Subject::decode(*code).and_then(|subject| load.cell(subject)) else {
                continue;
            };
            if *used_ns > 0 {
                cell.spend(*used_ns, now_ns);
            }
            let before =
                previous.remove(code).or(received.young.get(code).copied()).unwrap_or_default();
            add_remote(load, *code, [0, 1].map(|kind| young[kind].wrapping_sub(before[kind])), 1);
            received.young.insert(*code, *young);
        }
        for (code, counts) in previous.iter() {
            add_remote(load, *code, *counts, -1);
        }
    }
}
