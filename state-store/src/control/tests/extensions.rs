//! Tests the stored choices of backends, and the countdowns of drains.

use holdfast_schema::cluster::{Choices, ClusterState, ExtensionCommand, Extensions};
use holdfast_schema::format::Format;

use super::*;
use crate::codec::frames::history::SplitMix64;
use crate::codec::frames::values::Samples;
use crate::control::{founder, recovery, take_over};

fn choose(version: u64) -> ControlCommand {
    let choices = Choices { version, ..Samples(10).extensions().choices };
    ControlCommand::Extension(ExtensionCommand::Choose(choices))
}

fn count_down(serial: u64, remaining_ms: u32) -> ControlCommand {
    ControlCommand::Extension(ExtensionCommand::CountDown([(serial, remaining_ms)].into()))
}

pub(super) fn draw(rng: &mut SplitMix64, cluster: &ClusterState) -> ControlCommand {
    if rng.once_in(2) {
        choose(cluster.extensions.choices.version + rng.below(2))
    } else {
        count_down(cluster.extensions.drains.last_serial, rng.below(40_000) as u32)
    }
}

fn drain(expected: u64, deadline_ms: Option<u32>) -> ControlCommand {
    let mut spec = Box::new(spec());
    let backend = &mut spec.groups[0].backends[0];
    (backend.draining, backend.drain_deadline_ms) = (deadline_ms.is_some(), deadline_ms);
    ControlCommand::Configure { expected, spec, force: None }
}

#[test]
fn choice_from_outdated_state_is_refused() {
    let mut cluster = Cluster::new();
    cluster.expect_done(choose(0));
    cluster.expect_refused(RefusalCode::Precondition, choose(0));
    cluster.expect_done(choose(1));
}

#[test]
fn countdown_restarts_only_with_a_new_drain() {
    let mut cluster = Cluster::new();
    cluster.record.cluster.format = Format::NINTH;
    for (command, expected) in [
        (drain(1, Some(900)), None),
        (ControlCommand::RaiseFormat { to: Format::TENTH, next_director: 2 }, Some(900)),
        (count_down(1, 500), Some(500)),
        (count_down(1, 600), Some(500)),
        (drain(2, Some(900)), Some(500)),
        (drain(3, None), None),
        (drain(4, Some(900)), Some(900)),
        (count_down(1, 0), Some(900)),
        (count_down(2, 0), Some(0)),
        (drain(5, Some(800)), Some(800)),
    ] {
        cluster.expect_done(command.clone());
        let state = &cluster.record.cluster;
        let remaining = state.extensions.drains.backends.values().next().map(|d| d.remaining_ms);
        assert_eq!(remaining, expected, "after {command:?}");
        assert!(state.layout() <= state.format);
    }
}

#[test]
fn extensions_survive_take_over_recovery_and_restore() {
    let mut cluster = Cluster::of(2);
    for command in [drain(1, Some(900)), count_down(1, 500), choose(0)] {
        cluster.expect_done(command);
    }
    let record = &mut crate::codec::decode(&crate::codec::encode(&cluster.record)).unwrap();
    take_over::take_over(record, DirectorId(2)).unwrap();
    recovery::recover(record, &[], DirectorId(2), &[DirectorId(1)], "test").unwrap();
    recovery::remove_all_members(record);
    let id = recovery::next_director_id(record);
    recovery::restore_with_founder(
        record,
        founder(id, "d3".into(), address(3), [3; 32], connected(3)),
    );
    let former = std::mem::take(&mut record.cluster.extensions.former);
    assert_eq!(Vec::from_iter(former.iter().map(|member| &*member.name)), ["d1"]);
    assert_eq!(record.cluster.extensions, cluster.record.cluster.extensions);
}

#[test]
fn absent_names_default_and_unknown_names_fail() {
    let decode = |json: &str| {
        let config = bincode::config::standard();
        let bytes = bincode::encode_to_vec(json, config).unwrap();
        bincode::decode_from_slice::<Extensions, _>(&bytes, config)
    };
    assert!(decode("{}").unwrap().0.is_empty());
    assert!(decode(r#"{"later":1}"#).unwrap_err().to_string().contains("later"));
}
