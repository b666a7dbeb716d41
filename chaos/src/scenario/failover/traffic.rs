//! Opens the connections of a failover measurement, and evaluates them.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::clock::now_ms;
use crate::command::DEFAULT_TIMEOUT;
use crate::lab::{Plan, describe};
use crate::pauses::Pauses;
use crate::scenario::bounds::net_stall;
use crate::scenario::clients::Clients;
use crate::scenario::report::Stalls;
use crate::wait::until;
use crate::workload::record::{Cohort, LOST_AFTER_MS, Record};

/// The TCP connections of the demo: requests every 250 ms, a byte from the server every 2 s, and idle connections.
const COHORTS: [(Cohort, u32); 3] = [(Cohort::Echo, 160), (Cohort::Drip, 60), (Cohort::Idle, 60)];
/// The time over which connections are opened, and over which idle connections are woken, in milliseconds.
pub(super) const SPREAD_MS: u64 = 2_000;
/// The minimum age of the connections at the fault, in milliseconds.
const AGE_MS: u64 = 4_000;
/// The number of young connections per second. Each lives for 0.4 to 3.2 s.
pub(super) const YOUNG_RATE: u32 = 200;

/// The results of one or more measurements.
#[derive(Default, Debug)]
pub(super) struct Results {
    pub lost: usize,
    pub paused_ms: u64,
    /// Whether a pause of the machine can explain a failure.
    pub was_disrupted: bool,
    /// The longest stall of each surviving connection. `net_stalls` holds the same stalls minus the machine's pauses.
    stalls: Vec<u64>,
    net_stalls: Vec<u64>,
}

impl Results {
    pub fn add(&mut self, records: &[Record], Range { start, end }: Range<u64>, pauses: &Pauses) {
        for record in records {
            if is_lost(record, end) {
                self.lost += 1;
            } else {
                self.stalls.push(record.worst_stall_ms(start, end, end));
                self.net_stalls.push(net_stall(record, start..end, end, pauses));
            }
        }
        self.paused_ms += pauses.within(start..end);
        self.was_disrupted |= pauses.disrupt(start..end);
    }

    pub fn stalls(&self) -> Stalls {
        Stalls::from_values(self.stalls.clone())
    }

    pub fn net_stalls(&self) -> Stalls {
        Stalls::from_values(self.net_stalls.clone())
    }

    pub fn survivors(&self) -> String {
        format!("{} of {}", self.stalls.len(), self.stalls.len() + self.lost)
    }

    /// Formats three table cells: the number of surviving connections, their 99th percentile stall, and their longest
    /// stall.
    pub fn cells(&self) -> [String; 3] {
        let stalls = self.stalls();
        let stall = |ms| if self.stalls.is_empty() { "-".into() } else { format!("{ms} ms") };
        [self.survivors(), stall(stalls.p99), stall(stalls.max)]
    }
}

pub(super) fn is_lost(record: &Record, now_ms: u64) -> bool {
    record.lost_ms(now_ms).is_some() || !record.moved_ms.is_empty() || !record.corrupt_ms.is_empty()
}

/// Opens the lasting connections, and waits until all of them have reached [`AGE_MS`]. Young connections keep opening.
pub(super) async fn open_traffic(plan: &Plan, young_rate: u32) -> Result<Clients> {
    let mut clients = Clients::start(&describe::describe(plan).await?.clients, plan)?;
    for (cohort, count) in COHORTS {
        clients.open(cohort, count, SPREAD_MS, None).await?;
    }
    let total = u64::from(COHORTS.iter().map(|(_, count)| count).sum::<u32>());
    until("the connections are open", DEFAULT_TIMEOUT, async || {
        let open = clients.counts(0, 0, LOST_AFTER_MS).await?.open;
        ensure!(open == total, "{open} of {total} are open");
        Ok(())
    })
    .await?;
    clients.set_young_rate(young_rate).await?;
    // The random part keeps the fault from being in phase with the advertisements.
    tokio::time::sleep(Duration::from_millis(AGE_MS + rand::random_range(0..1_000))).await;
    let open = clients.counts(0, 0, LOST_AFTER_MS).await?.open;
    ensure!(open == total, "{} connections were lost before the fault", total - open);
    Ok(clients)
}

/// Waits until each selected connection has exchanged data or is lost, and returns the time and all records. Idle
/// connections are woken within `spread_ms`.
pub(super) async fn exchange(
    clients: &mut Clients,
    spread_ms: u64,
    is_selected: impl Fn(&Record) -> bool,
) -> Result<(u64, Vec<Record>)> {
    let since_ms = now_ms();
    clients.wake_idle(since_ms, spread_ms).await?;
    until("every connection has exchanged data or is lost", DEFAULT_TIMEOUT, async || {
        let (taken_ms, records) = clients.records().await?;
        // Wait only for connections whose data is due soon, because a connection on which only the server sends may be
        // silent for two seconds.
        let is_due =
            |r: &Record| r.cohort == Cohort::Idle || r.due_ms <= since_ms + spread_ms + 100;
        let is_pending = |r: &&Record| r.last_ms < Some(since_ms) && is_due(r);
        let pending =
            records.iter().filter(is_pending).filter(|r| is_selected(r) && !is_lost(r, taken_ms));
        let pending = pending.count();
        ensure!(pending == 0, "{pending} are pending");
        Ok((taken_ms, records))
    })
    .await
}

/// Waits until the young connections that were established at `at_ms` have ended or are lost, and returns the time and
/// their records.
pub(super) async fn finish_young(clients: &mut Clients, at_ms: u64) -> Result<(u64, Vec<Record>)> {
    until("the young connections have ended", DEFAULT_TIMEOUT, async || {
        let (taken_ms, mut records) = clients.records().await?;
        records.retain(|r| {
            r.cohort == Cohort::Young
                && r.connected_ms.is_some_and(|ms| ms <= at_ms)
                && r.ended_ms().is_none_or(|ms| ms >= at_ms)
        });
        let open = records.iter().filter(|r| r.ended.is_none() && !is_lost(r, taken_ms)).count();
        ensure!(open == 0, "{open} are open");
        Ok((taken_ms, records))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::failover::{Balancer, Runner};
    use crate::workload::record::Transport;

    #[test]
    fn loss_or_lateness_fails_only_holdfast() {
        let mut record =
            Record::new(1, Cohort::Echo, Transport::Tcp, "10.75.0.10:1".parse().unwrap(), 0);
        record.connected(1_000);
        record.progress(1_400, 5_000);
        let (runner, mut results) = (Runner::default(), Results::default());
        results.add(
            std::slice::from_ref(&record),
            1_000..5_000,
            &std::iter::once(1_000..1_050).collect(),
        );
        assert_eq!(results.net_stalls().max, 300);
        assert_eq!(
            [false, true].map(|late| runner.check(Balancer::Holdfast, &results, late)),
            ["", " !"]
        );
        record.failed(2_000, "reset", None);
        results.add(&[record], 1_000..5_000, &Pauses::default());
        assert_eq!(results.cells()[..2], ["1 of 2", "400 ms"]);
        assert_eq!(
            [Balancer::Keepalived, Balancer::Holdfast].map(|b| runner.check(b, &results, false)),
            ["", " !"]
        );
        assert_eq!(runner.print_verdict(), std::process::ExitCode::FAILURE);
    }
}
