//! Tests the history through the control group's state machine, with a simple map as its disk.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use holdfast_schema::cluster::{NewRevision, RequestId};
use holdfast_schema::config::{BackendSpec, CheckType, GroupSpec, HealthCheck, Value};
use holdfast_schema::format::Format;

use super::*;
use crate::codec::wire::Proposal;
use crate::control::tests::Cluster;
use crate::control::tests::revisions::{author, change};
use crate::raft::machine::{Machine, Records};
use crate::store::machines::{ControlMachine, control_records};
use crate::store::published::Published;

struct Replica {
    machine: ControlMachine,
    published: Arc<Published>,
    disk: BTreeMap<Vec<u8>, Vec<u8>>,
    requests: u128,
}

impl Replica {
    fn load(records: Records) -> Replica {
        let published = Arc::<Published>::default();
        let machine = ControlMachine::load(records.clone(), published.clone()).unwrap();
        Replica { machine, published, disk: records.into_iter().collect(), requests: 0 }
    }

    fn new(format: Format) -> Replica {
        let mut record = Cluster::new().record;
        record.cluster.format = format;
        Replica::load(control_records(&record))
    }

    fn apply(&mut self, command: ControlCommand) {
        self.requests += 1;
        let proposal = Proposal { request: RequestId(self.requests), command, incarnation: 0 };
        self.machine.apply(0, &codec::encode(&ControlEntry::Command(Box::new(proposal)))).unwrap();
    }

    fn create(&mut self, new: NewRevision) {
        self.apply(ControlCommand::Revision(RevisionCommand::Create(Box::new(new))));
    }

    /// Writes a checkpoint, and returns the number of history records that it wrote or deleted.
    fn checkpoint(&mut self) -> usize {
        let dirty = self.machine.take_dirty();
        if dirty.replaced {
            self.disk.clear();
        }
        let count = dirty.records.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX)).count();
        for (key, value) in dirty.records {
            match value {
                Some(value) => self.disk.insert(key, value),
                None => self.disk.remove(&key),
            };
        }
        count
    }

    fn restarted(&mut self) -> Replica {
        self.checkpoint();
        Replica::load(self.disk.clone().into_iter().collect())
    }

    fn history(&self) -> History {
        self.published.view().unwrap().history.clone()
    }
}

fn revisions(history: &History) -> Vec<u64> {
    history.infos().map(|info| info.revision).collect()
}

fn spec(backends: u16) -> ClusterSpec {
    let backend = |n: u16| {
        BackendSpec::new(format!("b{n}"), SocketAddr::from(([10, 9, (n >> 8) as u8, n as u8], 80)))
    };
    let group =
        GroupSpec { backends: (0..backends).map(backend).collect(), ..GroupSpec::new("web") };
    ClusterSpec { groups: vec![group], ..ClusterSpec::default() }
}

#[test]
fn last_hundred_revisions_survive_restart_and_snapshot() {
    let mut replica = Replica::new(Format::NEWEST);
    let mut lagging = Replica::new(Format::NEWEST);
    lagging.checkpoint();
    for revision in 2..=130 {
        replica.create(change(u64::from(revision) - 1, spec(revision)));
        if revision % 7 == 0 {
            replica.checkpoint();
        }
    }
    let history = replica.history();
    assert_eq!(revisions(&history), (31..=130).rev().collect::<Vec<_>>());
    for revision in 31..=130 {
        assert_eq!(history.spec(revision.into()), Ok(Some(spec(revision))));
    }
    assert_eq!(history.spec(30), Ok(None));
    assert_eq!(replica.restarted().history(), history);
    lagging.machine.install(replica.machine.image()).unwrap();
    assert_eq!(lagging.restarted().history(), history, "the snapshot replaces older records");
}

#[test]
fn history_begins_at_the_format_switch() {
    let mut replica = Replica::new(Format::FIFTH);
    let configure = |expected, backends| ControlCommand::Configure {
        expected,
        spec: Box::new(spec(backends)),
        force: None,
    };
    replica.apply(configure(1, 1));
    assert_eq!(
        replica.machine.image().len(),
        1,
        "an older release must be able to read the records"
    );
    replica.apply(ControlCommand::RaiseFormat { to: Format::SIXTH, next_director: 2 });
    replica.apply(configure(2, 2));
    let history = replica.restarted().history();
    let causes: Vec<_> = history.infos().map(|info| (info.revision, info.cause)).collect();
    assert_eq!(causes, [(3, Cause::Change), (2, Cause::Initial)]);
    assert_eq!(history.spec(2), Ok(Some(spec(1))));
}

#[test]
fn switch_to_format_12_keeps_password_checks_working() {
    let mut old = spec(2);
    let mut overriding = GroupSpec { name: "other".to_owned(), ..old.groups[0].clone() };
    overriding.health.check = HealthCheck::new(CheckType::Mysql);
    overriding.backends[0].health.insert("password-file".into(), Value::text("db"));
    old.groups[0].health.check =
        HealthCheck { password_file: Some("db".into()), ..HealthCheck::new(CheckType::Postgresql) };
    old.groups.push(overriding);
    let mut replica = Replica::new(Format::ELEVENTH);
    replica.create(NewRevision { confirm_within_ms: Some(60_000), ..change(1, old.clone()) });
    let switch = ControlCommand::RaiseFormat { to: Format::TWELFTH, next_director: 2 };
    replica.apply(switch.clone());
    assert_eq!(replica.history().spec(3), Ok(None), "revision 2 awaits confirmation");
    replica.apply(ControlCommand::Revision(RevisionCommand::Confirm {
        revision: 2,
        author: author(),
    }));
    replica.apply(switch.clone());
    replica.apply(switch);
    let history = replica.restarted().history();
    assert_eq!([history.spec(2), history.spec(4)], [Ok(Some(old)), Ok(None)]);
    let new = history.spec(3).unwrap().unwrap();
    for group in &new.groups {
        assert!(group.health_of(&group.backends[0]).check.unverified_password, "{}", group.name);
    }
    assert!(!new.groups[1].health.check.unverified_password);
}

#[test]
fn only_successful_changes_write_history_records() {
    let mut replica = Replica::new(Format::NEWEST);
    replica.create(change(1, spec(1)));
    replica.checkpoint();
    replica.requests -= 1;
    replica.create(change(1, spec(1)));
    replica.create(change(1, spec(2)));
    replica.apply(ControlCommand::ReplaceAuthority { certificate: "c".into(), key: "k".into() });
    assert_eq!(replica.checkpoint(), 0, "a retry, a refusal and another command");
    replica.create(NewRevision { confirm_within_ms: Some(5_000), ..change(2, spec(3)) });
    assert_eq!(replica.checkpoint(), 2);
    replica.apply(ControlCommand::Revision(RevisionCommand::Confirm {
        revision: 3,
        author: author(),
    }));
    let history = replica.restarted().history();
    assert_eq!(history.infos().next().unwrap().confirmed_by, Some(author()));
    assert_eq!(revisions(&history), [3, 2, 1]);
}

#[test]
fn small_changes_of_large_configuration_need_little_space() {
    let (mut history, mut large) = (History::default(), spec(10_000));
    for revision in 1..=100 {
        large.groups[0].backends[revision * 97].weight = 7;
        history.push(anonymous(revision as u64, Cause::Change), &large);
    }
    let size: usize = history.frames().map(|frame| frame.len()).sum();
    let one = codec::encoded_len(&large);
    println!("one configuration: {one} bytes; 100 revisions: {size} bytes");
    assert!(size < one + 100 * 100, "{size} bytes for configurations of {one} bytes");
    let oldest = history.spec(1).unwrap().unwrap();
    assert_eq!(oldest.groups[0].backends.iter().filter(|b| b.weight == 7).count(), 1);
}

#[test]
fn size_limit_discards_oldest_but_never_previous_revision() {
    let sized = |bytes: usize| ClusterSpec {
        groups: vec![GroupSpec::new("x".repeat(bytes))],
        ..ClusterSpec::default()
    };
    let mut history = History::default();
    let sizes = [0, MAX_DELTA_BYTES, 0];
    for (revision, bytes) in (1..).zip(sizes) {
        history.push(anonymous(revision, Cause::Change), &sized(bytes));
    }
    assert_eq!(revisions(&history), [3, 2]);
    assert!(history.spec(2) == Ok(Some(sized(MAX_DELTA_BYTES))));
    history.push(anonymous(4, Cause::Change), &sized(1));
    assert_eq!(revisions(&history), [4, 3]);
}

#[test]
fn missing_record_is_detected() {
    let mut history = History::default();
    (1..=3).for_each(|revision| history.push(anonymous(revision, Cause::Change), &spec(1)));
    let mut records: Records = history.records().collect();
    records.remove(1);
    assert_eq!(
        History::from_records(&records).unwrap_err(),
        "the history has a gap after revision 1"
    );
}

#[test]
fn edits_are_recorded_and_cause_checkpoints() {
    use crate::control::tests::edits::{command, weight};

    let mut replica = Replica::new(Format::NEWEST);
    replica.create(change(1, spec(3)));
    for revision in 2..=100 {
        assert!(!replica.machine.needs_checkpoint(0));
        replica.apply(command(weight("b1", revision as u16), None, Some(revision)));
    }
    assert!(replica.machine.needs_checkpoint(0));
    let history = replica.restarted().history();
    assert!(!replica.machine.needs_checkpoint(0));
    assert_eq!(history.spec(2), Ok(Some(spec(3))));
    assert_eq!(history.spec(50).unwrap().unwrap().groups[0].backends[1].weight, 49);
    assert_eq!(history.infos().next().unwrap().author, Some(author()));
}
