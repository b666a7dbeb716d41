//! Tests the commands with which directors join the cluster, start, change their state and are removed.

use holdfast_schema::cluster::{PlannedKind, ReplicaId};

use super::*;

fn started(n: u32, sessions_lost: bool, at: SocketAddr) -> ControlCommand {
    ControlCommand::Started {
        director: DirectorId(n),
        address: at,
        unclean: true,
        amnesiac: sessions_lost,
        connected: connected(n as u8),
    }
}

#[test]
fn join_token_works_only_once() {
    let mut cluster = Cluster::new();
    cluster.issue(2);
    let wrong = ControlCommand::Join {
        name: "d2".into(),
        secret_hash: [9; 32],
        address: address(2),
        key_fingerprint: [2; 32],
        connected: vec![],
    };
    let text = cluster.expect_refused(RefusalCode::NotAllowed, wrong);
    assert_eq!(text, "the join token for d2 is wrong or was replaced by a newer one");
    assert_eq!(cluster.expect_done(join(2)), Some(2));
    let text = cluster.expect_refused(RefusalCode::NotAllowed, join(2));
    assert_eq!(text, "the join token for d2 was used already, or never issued");
    let text = cluster.expect_refused(RefusalCode::NotAllowed, join(3));
    assert!(text.contains("never issued"), "{text}");
    let slot = JoinSlot { secret_hash: [1; 32], expires_at_s: 1 };
    let name = "d1".to_owned();
    let again = ControlCommand::IssueToken { name, slot: slot.clone(), now_s: 0 };
    let text = cluster.expect_refused(RefusalCode::Exists, again);
    assert!(text.contains("d1 is already in the cluster"), "{text}");
    let bad = ControlCommand::IssueToken { name: "a b".into(), slot, now_s: 0 };
    cluster.expect_refused(RefusalCode::Invalid, bad);
}

#[test]
fn expired_join_tokens_do_not_count_towards_limit() {
    let mut cluster = Cluster::new();
    let issue = |n: u32, now_s: u64| ControlCommand::IssueToken {
        name: format!("x{n}"),
        slot: JoinSlot { secret_hash: [1; 32], expires_at_s: 100 },
        now_s,
    };
    (0..256).for_each(|n| assert_eq!(cluster.expect_done(issue(n, 50)), None));
    let text = cluster.expect_refused(RefusalCode::Precondition, issue(300, 99));
    assert!(text.contains("256 join tokens are open already"), "{text}");
    cluster.expect_done(issue(7, 99));
    assert_eq!(cluster.record.cluster.tokens.len(), 256);
    let slot = JoinSlot { secret_hash: [1; 32], expires_at_s: 200 };
    cluster.expect_done(ControlCommand::IssueToken { name: "x300".into(), slot, now_s: 100 });
    assert_eq!(cluster.record.cluster.tokens.keys().collect::<Vec<_>>(), ["x300"]);
}

#[test]
fn join_without_valid_token_is_refused_before_proposal() {
    let mut cluster = Cluster::new();
    let try_admit = |cluster: &Cluster, secret: u8, now_s: u64, key: u8| {
        admit(&cluster.record.cluster, "d2", &[secret; 32], now_s, || Some([key; 32]))
            .map_err(|refusal| refusal.message)
    };
    let never = Err("the join token for d2 was used already, or never issued".to_owned());
    assert_eq!(try_admit(&cluster, 2, 50, 2), never);
    cluster.issue(2);
    let wrong = "the join token for d2 is wrong or was replaced by a newer one";
    assert_eq!(try_admit(&cluster, 9, 50, 2), Err(wrong.to_owned()));
    let late = "the join token for d2 expired 5 s ago";
    assert_eq!(try_admit(&cluster, 2, 105, 2), Err(late.to_owned()));
    assert_eq!(try_admit(&cluster, 2, 50, 2), Ok(Admission::Open));
    cluster.expect_done(join(2));
    cluster.record.cluster.tokens.clear();
    // The reply to the director's join request was lost. On the retry, the director is recognised by its key alone.
    assert_eq!(try_admit(&cluster, 9, 200, 2), Ok(Admission::Retry(DirectorId(2))));
    assert_eq!(try_admit(&cluster, 2, 50, 3), never);
    cluster.propose_with_incarnation(started(2, false, address(2)), 2).unwrap();
    assert_eq!(
        try_admit(&cluster, 2, 50, 2),
        never,
        "a director that has restarted cannot join again"
    );
}

#[test]
fn join_with_conflicting_address_key_or_subnet_is_refused() {
    let mut cluster = Cluster::of(2);
    cluster.configure(spec()).unwrap();
    cluster.issue(3);
    let with = |change: fn(&mut SocketAddr, &mut [u8; 32], &mut Vec<Prefix>)| {
        let (mut at, mut key, mut nets) = (address(3), [3; 32], connected(3));
        change(&mut at, &mut key, &mut nets);
        ControlCommand::Join {
            name: "d3".into(),
            secret_hash: [3; 32],
            address: at,
            key_fingerprint: key,
            connected: nets,
        }
    };
    let taken = with(|at, _, _| *at = address(2));
    assert!(cluster.expect_refused(RefusalCode::Exists, taken).contains("d2 is already at"));
    let copied = with(|_, key, _| *key = [2; 32]);
    assert!(
        cluster.expect_refused(RefusalCode::NotAllowed, copied).contains("d2 has the same key")
    );
    let inside = with(|_, _, nets| nets.push("203.0.113.0/24".parse().unwrap()));
    let text = cluster.expect_refused(RefusalCode::Invalid, inside);
    assert!(text.contains("VIP 203.0.113.10 lies in 203.0.113.0/24"), "{text}");
    assert!(text.contains("director d3"), "{text}");
    // The refused attempts have not consumed the join slot.
    cluster.expect_done(join(3));
}

#[test]
fn restart_is_recorded_and_session_loss_assigns_new_replica_id() {
    let mut cluster = Cluster::of(3);
    cluster.set_down(2);
    assert_eq!(
        cluster.propose_with_incarnation(started(2, false, address(9)), 2).unwrap(),
        Some(2)
    );
    let member = &cluster.record.cluster.members[&DirectorId(2)];
    assert_eq!((member.incarnation, member.down, member.unclean), (2, false, true));
    assert_eq!((member.address, member.replica), (address(9), ReplicaId(2)));
    assert_eq!(cluster.propose_with_incarnation(started(2, true, address(9)), 3).unwrap(), Some(4));
    assert_eq!(cluster.record.cluster.members[&DirectorId(2)].replica, ReplicaId(4));
    assert_eq!(cluster.join(4).unwrap(), 4);
    assert_eq!(cluster.record.cluster.members[&DirectorId(4)].replica, ReplicaId(5));
}

#[test]
fn start_from_copied_or_restored_disk_is_refused() {
    let mut cluster = Cluster::of(2);
    cluster.propose_with_incarnation(started(2, false, address(2)), 5).unwrap();
    for stale in [5, 4] {
        let refusal =
            cluster.propose_with_incarnation(started(2, false, address(2)), stale).unwrap_err();
        assert_eq!(refusal.code, RefusalCode::NotAllowed);
        assert!(refusal.message.contains("has started 5 times"), "{}", refusal.message);
        assert!(refusal.message.contains("is a copy or an old state"), "{}", refusal.message);
    }
    let refusal = cluster.propose_with_incarnation(started(2, false, address(1)), 6).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::Exists, "the address already belongs to d1");
    let refusal = cluster.propose_with_incarnation(started(7, false, address(7)), 1).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::NotFound);
}

#[test]
fn marking_director_down_checks_incarnation_and_keeps_planned_changes() {
    let mut cluster = Cluster::of(2);
    let director = DirectorId(2);
    let epoch = |c: &Cluster| c.record.cluster.membership_epoch;
    let (before, set_down) = (epoch(&cluster), |incarnation, down| ControlCommand::SetDown {
        director,
        incarnation,
        down,
    });
    cluster.expect_done(set_down(9, true));
    assert_eq!(epoch(&cluster), before, "a command for another incarnation is ignored");
    let planned = ControlCommand::BeginPlanned { director, kind: PlannedKind::Join };
    let number = cluster.expect_done(planned.clone());
    assert_eq!(cluster.expect_done(planned), number, "a repeated command returns the same ID");
    assert!(cluster.record.cluster.change_planned());
    cluster.expect_done(set_down(1, true));
    assert_eq!(epoch(&cluster), before + 1);
    assert!(cluster.record.cluster.members[&director].down);
    assert!(cluster.record.cluster.change_planned(), "the planned change stays in progress");
    cluster.expect_done(set_down(1, true));
    assert_eq!(epoch(&cluster), before + 1, "a repeated command changes nothing");
    cluster.expect_done(set_down(1, false));
    assert!(!cluster.record.cluster.members[&director].down);
    cluster.expect_done(ControlCommand::EndPlanned { id: number.unwrap() });
    assert!(!cluster.record.cluster.change_planned());
}

#[test]
fn last_serving_director_cannot_drain() {
    let mut cluster = Cluster::of(2);
    cluster.configure(spec()).unwrap();
    cluster.expect_done(state(2, MemberState::Draining));
    let text = cluster.expect_refused(RefusalCode::Precondition, state(1, MemberState::Draining));
    assert_eq!(
        text,
        "director d1 is the last serving director: none of the 2 members would be left to announce \
         203.0.113.10"
    );
    let mut cluster = Cluster::of(2);
    cluster.set_down(2);
    let text = cluster.expect_refused(RefusalCode::Precondition, state(1, MemberState::Draining));
    assert!(text.contains("announce any VIP"), "a down director is not serving: {text}");
    let forced = ControlCommand::SetState {
        director: DirectorId(1),
        state: MemberState::Draining,
        force: Some("the rack moves".into()),
    };
    cluster.expect_done(forced);
    let act = &cluster.record.forced[0];
    assert_eq!(
        (act.operation.as_str(), act.reason.as_str()),
        ("director 1 to Draining", "the rack moves")
    );
}

#[test]
fn member_state_changes_must_follow_allowed_order() {
    let mut cluster = Cluster::of(3);
    let text = cluster.expect_refused(RefusalCode::Precondition, state(2, MemberState::Drained));
    assert_eq!(text, "director d2 cannot go from active to drained");
    for to in [MemberState::Draining, MemberState::Drained, MemberState::Active] {
        cluster.expect_done(state(2, to));
    }
    cluster.expect_refused(RefusalCode::NotFound, state(9, MemberState::Active));
    assert!(cluster.record.forced.is_empty(), "no state change was recorded as forced");
}

/// A slow network delivers a copy of a director's earlier state change after the operator has drained the director.
#[test]
fn delayed_state_change_does_not_undo_drain() {
    let mut cluster = Cluster::of(3);
    let director = DirectorId(2);
    let proceed = |from, to| ControlCommand::Proceed { director, from, to };
    let activate = proceed(MemberState::Joining, MemberState::Active);
    let now = |cluster: &Cluster| cluster.record.cluster.members[&director].state;
    cluster.expect_done(activate.clone());
    cluster.expect_done(state(2, MemberState::Draining));
    let text = cluster.expect_refused(RefusalCode::Precondition, activate.clone());
    assert_eq!(text, "director d2 is now draining, so it cannot go from joining to active");
    let drained = proceed(MemberState::Draining, MemberState::Drained);
    cluster.expect_done(drained.clone());
    cluster.expect_refused(RefusalCode::Precondition, activate.clone());
    assert_eq!(now(&cluster), MemberState::Drained);
    // The director joins again.
    cluster.expect_done(state(2, MemberState::Joining));
    cluster.expect_refused(RefusalCode::Precondition, drained);
    cluster.expect_done(activate);
    assert_eq!(now(&cluster), MemberState::Active);
}

#[test]
fn removal_of_undrained_or_last_member_is_refused() {
    let mut lone = Cluster::new();
    let text = lone.expect_refused(RefusalCode::Precondition, remove(1));
    assert!(text.contains("removing it would leave no voter"), "{text}");
    let forced = ControlCommand::Remove { director: DirectorId(1), force: Some("yes".into()) };
    lone.expect_refused(RefusalCode::Precondition, forced);

    let mut cluster = Cluster::of(3);
    cluster.set_down(3);
    // The director is not drained, so removing it needs force.
    let text = cluster.expect_refused(RefusalCode::Precondition, remove(3));
    assert_eq!(text, "director d3 is active, not drained");
    let lost = ControlCommand::Remove { director: DirectorId(3), force: Some("burnt".into()) };
    cluster.expect_done(lost);
    assert_eq!(cluster.record.forced[0].operation, "remove d3");
    assert!(!cluster.record.cluster.members.contains_key(&DirectorId(3)));
    assert_eq!(cluster.join(3).unwrap(), 4, "a name can be reused, but an ID cannot");
}

#[test]
fn tie_breaker_joins_only_two_running_directors() {
    use crate::control::check_tie_breaker;
    let accepts = |cluster: &Cluster| check_tie_breaker(&cluster.record.cluster, true).is_ok();
    assert_eq!([1, 2, 3].map(|count| accepts(&Cluster::of(count))), [false, true, false]);
    let mut pair = Cluster::of(2);
    pair.expect_done(ControlCommand::SetDown {
        director: DirectorId(2),
        incarnation: 1,
        down: true,
    });
    assert!(!accepts(&pair));
}

#[test]
fn token_for_any_name_admits_one_director_with_a_free_name() {
    let mut cluster = Cluster::new();
    cluster.record.cluster.format = holdfast_schema::format::Format::ELEVENTH;
    let slot = holdfast_schema::cluster::JoinSlot { secret_hash: [2; 32], expires_at_s: 100 };
    let name = holdfast_schema::join_token::ANY_NAME.to_owned();
    cluster.expect_done(ControlCommand::IssueToken { name, slot, now_s: 0 });
    let as_name = |name: &str, n| ControlCommand::Join {
        name: name.to_owned(),
        secret_hash: [2; 32],
        address: address(n),
        key_fingerprint: [n; 32],
        connected: connected(n),
    };
    cluster.expect_refused(RefusalCode::Exists, as_name("d1", 2));
    cluster.expect_done(as_name("lb2", 2));
    cluster.expect_refused(RefusalCode::NotAllowed, as_name("lb3", 3));
}

#[test]
fn director_of_the_other_address_family_cannot_join() {
    let (mut cluster, mut command) = (Cluster::new(), join(2));
    if let ControlCommand::Join { address, .. } = &mut command {
        *address = "[2001:db8::2]:7000".parse().unwrap();
    }
    cluster.issue(2);
    assert!(cluster.expect_refused(RefusalCode::Precondition, command).contains("cannot reach"));
}
