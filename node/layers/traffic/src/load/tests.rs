//! Tests connection counts in a cluster of six directors and two shards. Each director stores one shard.

use std::sync::Arc;

use holdfast_director::load::Counted;
use holdfast_director::session::SessionTable;
use holdfast_director::tables::ForwardingTables;
use holdfast_node_fixture::{id, place, placed};
use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId};
use holdfast_schema::session::{SessionRecord, SessionSink};

use super::shares::ShareExchange;
use crate::sessions::gather::tests::record;

/// Each director owns two sessions in each shard.
const SESSIONS: u32 = 24;

struct Director {
    table: SessionTable,
    exchange: ShareExchange,
    caught_up: bool,
}

struct Lab {
    cluster: ClusterState,
    tables: ForwardingTables,
    backend: BackendId,
    directors: Vec<Director>,
    now_ms: u64,
}

impl Lab {
    fn new() -> Lab {
        let cluster = placed();
        let tables =
            ForwardingTables::build(&cluster, DirectorId(1), &|_| true, Arc::default(), None);
        let backend = id(&cluster, "web", "a");
        let mut lab = Lab { cluster, tables, backend, directors: Vec::new(), now_ms: 1_000 };
        (1..=6).for_each(|id| lab.start(id));
        (0..6).for_each(|index| lab.catch_up(index));
        lab.run(2);
        lab
    }

    fn session(&self, n: u16) -> SessionRecord {
        let mut session = record(n, u32::from(n / 4 + 1), 0);
        (session.backend, session.reply.dst_port) = (self.backend, 1_024 + n);
        SessionRecord { idle_timeout_ms: 900_000, ..session }
    }

    fn start(&mut self, id: u32) {
        let table = SessionTable::seeded(64, 64, DirectorId(id), 1, 1);
        table.set_cluster(&self.cluster.bucket_key, &self.cluster.shards);
        table.shards().set_stored(ShardSet::NONE);
        self.directors.push(Director {
            table,
            exchange: ShareExchange::default(),
            caught_up: false,
        });
    }

    fn catch_up(&mut self, index: usize) {
        let table = &self.directors[index].table;
        let shards = (0..self.cluster.shard_count).map(ShardId);
        let stored: ShardSet =
            shards.filter(|shard| self.cluster.is_placed_on(*shard, table.me())).collect();
        for n in 0..SESSIONS as u16 {
            if self.session(n).owner == table.me() || stored.contains(ShardId(n % 2)) {
                table.created(&self.session(n));
            }
        }
        table.shards().set_stored(stored);
        self.directors[index].caught_up = true;
    }

    fn set_down(&mut self, id: u32, down: bool) {
        self.cluster.members.get_mut(&DirectorId(id)).unwrap().down = down;
    }

    fn counts(&self) -> impl Iterator<Item = u32> {
        let serving = self.directors.iter().filter(|director| director.caught_up);
        serving.map(|director| director.table.load().backend_sessions(self.backend, Counted::Open))
    }

    /// Runs `turns` rounds of reports, then asserts that every director's connection count is exact. Returns the lowest
    /// count seen and the number of reports sent.
    #[track_caller]
    fn run(&mut self, turns: usize) -> (u32, usize) {
        let (mut lowest, mut reports) = (u32::MAX, 0);
        for _ in 0..turns {
            self.now_ms += 50;
            for index in 0..self.directors.len() {
                let Director { table, exchange, caught_up } = &mut self.directors[index];
                let from = table.me();
                let report =
                    exchange.turn((table, &self.tables), &self.cluster, || *caught_up, self.now_ms);
                if let Some(report) = report {
                    reports += 1;
                    for to in self.directors.iter_mut().filter(|to| to.table.me() != from) {
                        to.exchange.apply(
                            to.table.load(),
                            &self.cluster,
                            (from, report.clone()),
                            self.now_ms,
                        );
                    }
                }
                lowest = self.counts().fold(lowest, u32::min);
            }
        }
        assert!(self.counts().all(|n| n == SESSIONS), "{:?}", Vec::from_iter(self.counts()));
        (lowest, reports)
    }
}

#[test]
fn unchanged_shares_are_reported_once_a_second() {
    let mut lab = Lab::new();
    lab.run(5);
    assert_eq!(lab.run(18), (SESSIONS, 6));
}

#[test]
fn sessions_of_failed_director_stay_counted() {
    let mut lab = Lab::new();
    lab.directors.remove(0);
    assert_eq!(lab.run(100).0, SESSIONS, "the director is silent");
    lab.set_down(1, true);
    assert_eq!(lab.run(2).0, SESSIONS);
    lab.start(1);
    lab.set_down(1, false);
    assert_eq!(lab.run(100).0, SESSIONS, "the director has not caught up");
    lab.catch_up(5);
    lab.run(2);
}

#[test]
fn restarted_director_keeps_its_share_while_loading() {
    let mut lab = Lab::new();
    lab.directors.pop();
    lab.start(6);
    assert_eq!(lab.run(100).0, SESSIONS);
    lab.catch_up(5);
    assert_eq!(lab.run(2).0, SESSIONS);
}

#[test]
fn adopted_session_leaves_the_share_of_its_replica() {
    let mut lab = Lab::new();
    lab.directors.remove(0);
    lab.cluster.members.remove(&DirectorId(1));
    lab.run(3);
    let adopted = SessionRecord { owner: DirectorId(6), generation: 1, ..lab.session(0) };
    for index in [0, 1, 4].iter() {
        lab.directors[*index].table.created(&adopted);
    }
    lab.run(1);
    assert_eq!(lab.directors[4].table.load().backend_share(lab.backend), Some(5));
}

#[test]
fn new_replica_counts_once_it_stores_the_shard() {
    let mut lab = Lab::new();
    lab.directors.pop();
    lab.set_down(6, true);
    lab.run(2);
    place(&mut lab.cluster, [&[1, 2, 3], &[1, 4, 5]]);
    assert_eq!(lab.run(5).0, SESSIONS);
    lab.catch_up(0);
    assert_eq!(lab.run(2).0, SESSIONS);
    assert_eq!(lab.directors[0].table.load().backend_share(lab.backend), Some(8));
}

#[test]
fn exchange_ends_when_all_directors_store_everything() {
    let mut lab = Lab::new();
    lab.cluster.placement = Default::default();
    for index in 0..6 {
        lab.catch_up(index);
        assert_eq!(lab.run(100).0, SESSIONS);
    }
    assert_eq!(lab.run(100), (SESSIONS, 0));
    assert_eq!(lab.directors[0].table.load().backend_share(lab.backend), None);
}

#[test]
fn restarted_director_waits_for_the_other_shares() {
    let mut lab = Lab::new();
    lab.run(5);
    lab.directors.pop();
    lab.start(6);
    for _ in 0..20 {
        lab.run(1);
        let Director { table, exchange, .. } = &lab.directors[5];
        let count = table.load().backend_sessions(lab.backend, Counted::Open);
        assert!(exchange.is_copying() || count == SESSIONS - 4, "{count}");
    }
    assert!(!lab.directors[5].exchange.is_copying());
}

#[test]
fn replicas_take_over_a_share_without_a_leader() {
    let mut lab = Lab::new();
    lab.directors.remove(0);
    assert_eq!(lab.run(610).0, SESSIONS);
    let shares = lab.directors.iter().filter_map(|d| d.table.load().backend_share(lab.backend));
    assert_eq!(shares.map(i64::from).sum::<i64>(), i64::from(SESSIONS));
}
