//! Tests the rules that only the control group's leader checks, before it proposes a command.

use holdfast_schema::format::Format;

use super::super::objection;
use super::*;

#[test]
fn command_needing_newer_format_is_not_proposed() {
    let mut cluster = Cluster::of(2).record.cluster;
    let seat = ControlCommand::TakeSeat { director: DirectorId(1), seat: 1 };
    assert_eq!(objection(&cluster, &seat), None);
    cluster.format = Format::FIRST;
    let refusal = objection(&cluster, &seat).unwrap();
    assert_eq!(refusal.message, "this needs format 2, and the cluster is at format 1");
    assert_eq!(objection(&cluster, &ControlCommand::EndPlanned { id: 1 }), None);
}

/// A director that has just joined has not yet announced which formats it can read, so the format must not be raised.
#[test]
fn concurrent_join_blocks_format_switch() {
    let mut cluster = Cluster::of(2);
    cluster.record.cluster.format = Format::FIRST;
    let next_director = cluster.record.cluster.next.director;
    let raise = ControlCommand::RaiseFormat { to: Format::SECOND, next_director };
    assert_eq!(objection(&cluster.record.cluster, &raise), None);
    cluster.join(3).unwrap();
    let refusal = objection(&cluster.record.cluster, &raise).unwrap();
    assert!(refusal.message.contains("has joined"), "{}", refusal.message);
}

#[test]
fn leader_validates_configuration_unless_revision_is_stale() {
    let cluster = Cluster::of(3).record.cluster;
    let configure = |expected| {
        let invalid = ClusterSpec { lip_pool: Vec::new(), ..spec() };
        let command = ControlCommand::Configure { expected, spec: Box::new(invalid), force: None };
        objection(&cluster, &command).map(|refusal| refusal.code)
    };
    assert_eq!(configure(cluster.revision), Some(RefusalCode::Invalid));
    assert_eq!(configure(cluster.revision + 1), Some(RefusalCode::Invalid));
    assert_eq!(configure(cluster.revision - 1), None, "replicas refuse a stale revision");
}
