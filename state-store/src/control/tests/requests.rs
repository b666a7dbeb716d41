//! Tests repeated requests to the control group, and the encoding of its state.

use super::super::MAX_REQUESTS;
use super::*;
use crate::codec;

#[test]
fn repeated_request_returns_first_outcome() {
    let mut cluster = Cluster::new();
    cluster.issue(2);
    let first = cluster.apply_with_id(1 << 80, join(2));
    let after = cluster.record.clone();
    assert_eq!(cluster.apply_with_id(1 << 80, join(2)), first);
    assert_eq!(cluster.record, after);
    assert!(matches!(first, ControlOutcome::Done { number: Some(2), .. }));
}

#[test]
fn number_of_remembered_requests_is_bounded() {
    let mut cluster = Cluster::new();
    for n in 0..(MAX_REQUESTS as u128 + 50) {
        cluster.apply_with_id(1_000 + n, ControlCommand::EndPlanned { id: 1 });
    }
    let requests = &cluster.record.cluster.requests;
    assert_eq!(requests.len(), MAX_REQUESTS);
    assert_eq!(requests[0].0, RequestId(1_050), "the oldest requests were dropped");
}

#[test]
fn shard_is_recreated_once_per_generation() {
    let mut cluster = Cluster::of(2);
    let reform =
        |old_generation| ControlEntry::Reform { shard: 3, old_generation, voter: DirectorId(2) };
    let outcome = apply(&mut cluster.record, &reform(1)).outcome;
    assert!(matches!(outcome, ControlOutcome::Done { .. }));
    let form = cluster.record.shards[3];
    assert_eq!((form.generation, form.first_voter.0), (2, 2));
    let outcome = apply(&mut cluster.record, &reform(1)).outcome;
    assert!(matches!(outcome, ControlOutcome::Refused(_)));
    assert_eq!(cluster.record.shards[3], form);
    assert_eq!(cluster.record.shards[2].generation, 1);
}

#[test]
fn control_state_is_unchanged_by_encoding_and_decoding() {
    let mut cluster = Cluster::of(3);
    cluster.configure(spec()).unwrap();
    let bytes = codec::encode(&cluster.record);
    assert_eq!(codec::decode::<ControlRecord>(&bytes).unwrap(), cluster.record);
}
