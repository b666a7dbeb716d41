//! Tests plans by applying them with the control group's state machine.

use holdfast_config::parse_cluster;
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{ControlCommand, ControlOutcome, RequestId};
use holdfast_schema::config::{BackendSpec, ClusterSpec};
use holdfast_schema::format::Format;
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::{ControlEntry, Proposal};
use holdfast_state_store::control;

use super::super::answer::{Entry, Family};
use super::*;

const CONFIGURATION: &str = r#"
    kind = "cluster"
    lip-pool = ["198.51.100.0/28"]
    listener = [{ name = "web", vip = "203.0.113.10", port = 80, group = "web" }]
    [[group]]
    name = "web"
    backend = [{ name = "fixed", address = "10.0.0.9:80" }]
    discovery = [{ name = "a", type = "file", file = "a" }, { name = "b", type = "file", file = "b" }]
"#;

/// A cluster with one director, one declared backend, and the sources `a` and `b`.
pub fn record() -> ControlRecord {
    let mut record = control::init_cluster(control::InitParams {
        cluster_id: "0".repeat(32),
        bucket_key: BucketKey([0; 16]),
        shards: 1,
        ca_certificate: String::new(),
        ca_key: String::new(),
        name: "d1".to_owned(),
        address: "10.0.0.1:7000".parse().unwrap(),
        key_fingerprint: [1; 32],
        connected: vec!["10.0.0.0/24".parse().unwrap(), "10.0.0.1/32".parse().unwrap()],
    });
    configure(&mut record, parse_cluster(CONFIGURATION, "test").unwrap());
    record
}

fn apply(record: &mut ControlRecord, command: ControlCommand) {
    let proposal = Proposal {
        request: RequestId(record.cluster.requests.len() as u128),
        command,
        incarnation: 0,
    };
    let outcome = control::apply(record, &ControlEntry::Command(Box::new(proposal))).outcome;
    assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
}

fn configure(record: &mut ControlRecord, spec: ClusterSpec) {
    apply(
        record,
        ControlCommand::Configure {
            expected: record.cluster.revision,
            spec: Box::new(spec),
            force: None,
        },
    );
}

pub struct Leader {
    pub record: ControlRecord,
    answers: Answers,
    idle: BTreeSet<BackendId>,
    expired: BTreeSet<BackendId>,
    /// Whether health checks end at once.
    checks_end: bool,
    /// The backends whose checks have failed.
    unhealthy: BTreeSet<BackendId>,
}

/// An answer that lists `10.0.0.N:80` for each number.
pub fn hosts(numbers: &[u8]) -> Answer {
    let entries =
        numbers.iter().map(|n| Entry::new(([10, 0, 0, *n], 80).into(), None, None)).collect();
    Answer { entries, ..Answer::default() }
}

impl Leader {
    pub fn new() -> Leader {
        Leader {
            record: record(),
            answers: Answers::new(),
            idle: BTreeSet::new(),
            expired: BTreeSet::new(),
            checks_end: true,
            unhealthy: BTreeSet::new(),
        }
    }

    fn ids(&self) -> BTreeSet<BackendId> {
        self.record.cluster.groups["web"].backends.values().map(|backend| backend.id).collect()
    }

    /// Applies plans until none is left.
    fn settle(&mut self) {
        let mut health = BTreeMap::new();
        for _ in 0..4 {
            health.extend(self.ids().into_iter().filter(|_| self.checks_end).map(|id| (id, true)));
            health.extend(self.unhealthy.iter().map(|id| (*id, false)));
            let cluster = &self.record.cluster;
            let updates = updates(&Inputs {
                cluster,
                answers: &self.answers,
                health: &health,
                idle: &self.idle,
                expired: &self.expired,
            });
            if updates.is_empty() {
                return;
            }
            let (revision, version) = (cluster.revision, cluster.discovery.version);
            apply(&mut self.record, ControlCommand::Discover { revision, version, updates });
        }
        panic!("the plans do not converge");
    }

    pub fn receive(&mut self, source: &str, answer: Answer) {
        self.answers.insert(("web".to_owned(), source.to_owned()), Arc::new(answer));
        self.settle();
    }

    fn state(&self, source: &str) -> &SourceState {
        self.record.cluster.discovery.source("web", source).unwrap()
    }

    /// The last byte of each backend's address, negated if the backend has vanished.
    fn backends(&self, source: &str) -> Vec<i32> {
        let number = |(address, backend): (&SocketAddr, &DiscoveredBackend)| {
            let last: i32 = address.ip().to_string().rsplit('.').next().unwrap().parse().unwrap();
            if backend.vanished { -last } else { last }
        };
        self.state(source).backends.iter().map(number).collect()
    }
}

#[test]
fn vanished_backend_drains_returns_and_is_removed() {
    let mut leader = Leader::new();
    leader.receive("a", hosts(&[2, 3]));
    let ids = leader.ids();
    leader.receive("a", hosts(&[2]));
    assert_eq!(leader.backends("a"), [2, -3]);
    leader.idle = ids.clone();
    leader.receive("a", hosts(&[2, 3]));
    assert_eq!((leader.backends("a"), leader.ids()), (vec![2, 3], ids));
    leader.receive("a", hosts(&[2]));
    assert_eq!(leader.backends("a"), [2]);
}

#[test]
fn failing_source_changes_no_backend() {
    let mut leader = Leader::new();
    leader.receive("a", hosts(&[2, 3]));
    let groups = leader.record.cluster.groups.clone();
    leader.unhealthy = leader.ids();
    let timeout = Answer::failed("time\nout".to_owned());
    for answer in [timeout.clone(), Answer { failed_lookups: vec![(Family::Ipv4, 81)], ..timeout }]
    {
        leader.receive("a", answer);
        assert_eq!(
            (&leader.record.cluster.groups, leader.state("a").error.as_deref()),
            (&groups, Some(r"time\nout"))
        );
    }
    leader.receive("a", hosts(&[2, 3]));
    assert_eq!(leader.state("a").error, None);
}

#[test]
fn unlisted_backend_follows_backups_until_it_fails_or_expires() {
    let loopback = vec![Entry::new("127.0.0.1:80".parse().unwrap(), None, None)];
    for (nothing, error) in [
        (hosts(&[]), "the source lists no backends"),
        (
            Answer { denial: Some("no record".into()), ..hosts(&[]) },
            "the source lists no backends: no record",
        ),
        (Answer { entries: loopback, ..Answer::default() }, "the source lists no usable address"),
    ] {
        let mut leader = Leader::new();
        leader.record.cluster.format = Format::ELEVENTH;
        let backend = |leader: &Leader, n: u8| {
            leader.record.cluster.groups["web"].backends[&format!("a@10.0.0.{n}:80")].clone()
        };
        let is_last = |leader: &Leader, n| {
            (backend(leader, n).spec.backup, backend(leader, n).spec.priority) == (true, u16::MAX)
        };
        leader.receive("a", hosts(&[2, 3, 4]));
        leader.receive("a", nothing.clone());
        assert!(is_last(&leader, 2) && leader.state("a").error.as_deref() == Some(error));
        let decoded: ControlRecord = holdfast_state_store::codec::decode(
            &holdfast_state_store::codec::encode(&leader.record),
        )
        .unwrap();
        assert_eq!(decoded, leader.record);

        // A later failure of the source does not restore the backends.
        leader.unhealthy.insert(backend(&leader, 2).id);
        leader.expired.insert(backend(&leader, 3).id);
        leader.receive("a", Answer::failed("timeout".to_owned()));
        assert!(leader.backends("a") == [-2, -3, 4] && is_last(&leader, 4));
        leader.unhealthy.clear();
        leader.receive("a", nothing);
        assert_eq!(
            leader.backends("a"),
            [-2, -3, 4],
            "another application may have taken the address"
        );
        leader.receive("a", hosts(&[4]));
        assert!(!is_last(&leader, 4));
    }
}

#[test]
fn unlisted_address_can_move_to_another_source() {
    let mut leader = Leader::new();
    leader.record.cluster.format = Format::ELEVENTH;
    leader.receive("a", hosts(&[2]));
    leader.receive("a", hosts(&[]));
    leader.receive("b", hosts(&[2]));
    assert_eq!((leader.backends("a"), leader.backends("b")), (vec![-2], vec![2]));
}

#[test]
fn failed_lookup_protects_only_its_backends() {
    let mut leader = Leader::new();
    leader.receive("a", hosts(&[2, 3]));
    leader.receive("a", Answer { failed_lookups: vec![(Family::Ipv4, 80)], ..hosts(&[2, 4]) });
    assert_eq!(leader.backends("a"), [2, 3, 4]);
    leader.receive(
        "a",
        Answer { failed_lookups: vec![(Family::Ipv6, 80), (Family::Ipv4, 81)], ..hosts(&[2, 4]) },
    );
    assert_eq!(leader.backends("a"), [2, -3, 4]);
}

#[test]
fn replaced_backends_serve_until_successors_are_checked() {
    let mut leader = Leader::new();
    leader.receive("a", hosts(&[2]));
    leader.checks_end = false;
    leader.receive("a", hosts(&[3]));
    assert_eq!(leader.backends("a"), [2, 3]);
    leader.checks_end = true;
    leader.settle();
    assert_eq!(leader.backends("a"), [-2, 3]);
}

#[test]
fn one_failed_successor_does_not_end_the_wait() {
    let mut leader = Leader::new();
    leader.receive("a", hosts(&[2]));
    leader.checks_end = false;
    leader.receive("a", hosts(&[3, 4]));
    for (failed, expected) in [(3, [2, 3, 4]), (4, [-2, 3, 4])] {
        let name = discovered_name("a", ([10, 0, 0, failed], 80).into());
        leader.unhealthy.insert(leader.record.cluster.groups["web"].backends[&name].id);
        leader.settle();
        assert_eq!(leader.backends("a"), expected);
    }
}

#[test]
fn duplicates_are_left_out_and_reported() {
    let mut leader = Leader::new();
    leader.receive("b", hosts(&[2, 4]));
    leader.receive("a", hosts(&[2, 3, 3, 9]));
    assert_eq!((leader.backends("a"), leader.backends("b")), (vec![3], vec![2, 4]));
    let reasons = [
        "10.0.0.2:80 belongs to another source",
        "10.0.0.3:80 is listed twice",
        "10.0.0.9:80 is a declared backend",
    ];
    assert_eq!(leader.state("a").left_out_reasons, reasons);
    leader.receive("b", hosts(&[4]));
    assert_eq!((leader.backends("a"), leader.backends("b")), (vec![2, 3], vec![-2, 4]));
}

#[test]
fn new_leader_changes_only_what_rules_forbid() {
    let mut leader = Leader::new();
    leader.receive("a", hosts(&[2, 3, 9]));
    let before = leader.record.clone();
    leader.answers.clear();
    leader.settle();
    assert_eq!(leader.record, before);
    let mut spec = before.cluster.spec;
    spec.groups[0].backends.push(BackendSpec::new("also", "10.0.0.3:80".parse().unwrap()));
    configure(&mut leader.record, spec);
    leader.settle();
    assert_eq!(leader.backends("a"), [2, -3]);
}

#[test]
fn results_beyond_the_limit_are_left_out() {
    let mut leader = Leader::new();
    let entry = |n: u16| Entry::new(([10, 1, (n >> 8) as u8, n as u8], 80).into(), None, None);
    leader.receive("b", hosts(&[2]));
    leader.receive("a", Answer { entries: (0..10_010).map(entry).collect(), ..Answer::default() });
    let state = leader.state("a");
    assert_eq!(
        (leader.ids().len(), state.left_out, state.left_out_reasons.len()),
        (limits::BACKENDS, 12, MAX_REASONS)
    );
    assert_eq!(leader.backends("b"), [2]);
}
