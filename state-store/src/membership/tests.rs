//! Tests how a Raft group's voters are chosen as directors join, fail, drain (are taken out of service) and are
//! removed.

use super::*;

fn member(replica: u64) -> MemberView {
    MemberView { replica, live: true, serving: true, stopped: false, placed: true, domain: None }
}

fn members(replicas: &[u64]) -> Vec<MemberView> {
    replicas.iter().map(|r| member(*r)).collect()
}

fn down(replica: u64) -> MemberView {
    MemberView { live: false, ..member(replica) }
}

fn draining(replica: u64) -> MemberView {
    MemberView { serving: false, ..member(replica) }
}

fn conf(voters: &[u64], learners: &[u64]) -> Conf {
    Conf { voters: voters.to_vec(), learners: learners.to_vec(), joint: false }
}

fn all(_: u64) -> bool {
    true
}

use Role::{Learner, Removed, Voter};
use Step::{Change, Leave, Transfer};

#[test]
fn new_members_become_learners_first() {
    let step = plan(1, &members(&[1, 2]), &conf(&[1], &[]), &|r| r == 1);
    assert_eq!(step, Some(Change(vec![(2, Learner)])));
    assert_eq!(
        plan(1, &members(&[1, 2]), &conf(&[1], &[2]), &all),
        None,
        "two members need only one voter"
    );
}

#[test]
fn growth_from_one_to_three_voters_is_one_joint_change() {
    let three = members(&[1, 2, 3]);
    assert_eq!(plan(1, &three, &conf(&[1], &[2, 3]), &|r| r != 3), None);
    let step = plan(1, &three, &conf(&[1], &[2, 3]), &all);
    assert_eq!(step, Some(Change(vec![(2, Voter), (3, Voter)])));
}

#[test]
fn voter_count_is_odd_and_at_most_five() {
    let four = members(&[1, 2, 3, 4]);
    assert_eq!(plan(1, &four, &conf(&[1, 2, 3], &[4]), &all), None);
    let seven = members(&[1, 2, 3, 4, 5, 6, 7]);
    let step = plan(2, &seven, &conf(&[1, 2, 3], &[4, 5, 6, 7]), &all);
    assert_eq!(step, Some(Change(vec![(4, Voter), (5, Voter)])));
}

#[test]
fn a_dead_voter_is_replaced_by_a_caught_up_learner() {
    let four = [member(1), member(2), down(3), member(4)];
    let step = plan(1, &four, &conf(&[1, 2, 3], &[4]), &|r| r != 3);
    assert_eq!(step, Some(Change(vec![(4, Voter), (3, Learner)])));
    assert_eq!(plan(1, &four, &conf(&[1, 2, 3], &[4]), &|r| r < 3), None, "replica 4 lags behind");
}

#[test]
fn failed_voter_does_not_shrink_group_to_one_voter() {
    let three = [member(1), member(2), down(3)];
    assert_eq!(plan(1, &three, &conf(&[1, 2, 3], &[]), &|r| r != 3), None);
    let five = [member(1), member(2), member(3), down(4), down(5)];
    let step = plan(1, &five, &conf(&[1, 2, 3, 4, 5], &[]), &|r| r < 4);
    assert_eq!(
        step,
        Some(Change(vec![(4, Learner), (5, Learner)])),
        "five voters are reduced to three"
    );
}

#[test]
fn no_change_is_proposed_without_live_majority() {
    let lost = [member(1), down(2), down(3), member(4)];
    assert_eq!(plan(1, &lost, &conf(&[1, 2, 3], &[4]), &|r| r == 4 || r == 1), None);
}

#[test]
fn a_draining_member_gives_up_leadership_then_its_vote() {
    let four = [draining(1), member(2), member(3), member(4)];
    assert_eq!(plan(1, &four, &conf(&[1, 2, 3], &[4]), &all), Some(Transfer(2)));
    let step = plan(2, &four, &conf(&[1, 2, 3], &[4]), &all);
    assert_eq!(step, Some(Change(vec![(4, Voter), (1, Learner)])));
    let settled = plan(2, &four, &conf(&[2, 3, 4], &[1]), &all);
    assert_eq!(settled, None);
}

#[test]
fn draining_member_stays_voter_without_replacement() {
    let three = [draining(1), member(2), member(3)];
    assert_eq!(plan(2, &three, &conf(&[1, 2, 3], &[]), &all), None);
    assert_eq!(
        plan(1, &three, &conf(&[1, 2, 3], &[]), &all),
        Some(Transfer(2)),
        "a draining member gives up leadership"
    );
}

#[test]
fn draining_sole_voter_first_promotes_second_voter() {
    let two = [draining(1), member(2)];
    let step = plan(1, &two, &conf(&[1], &[2]), &all);
    assert_eq!(step, Some(Change(vec![(2, Voter)])));
    assert_eq!(plan(1, &two, &conf(&[1, 2], &[]), &all), Some(Transfer(2)));
    assert_eq!(plan(2, &two, &conf(&[1, 2], &[]), &all), Some(Change(vec![(1, Learner)])));
}

#[test]
fn replica_that_lost_its_data_is_replaced_by_new_replica() {
    // Director 3 lost its data and now has replica 7. Its old replica 3 no longer belongs to any member.
    let now = members(&[1, 2, 7]);
    let step = plan(1, &now, &conf(&[1, 2, 3], &[]), &|r| r < 3);
    assert_eq!(step, Some(Change(vec![(7, Learner)])));
    let step = plan(1, &now, &conf(&[1, 2, 3], &[7]), &|r| r != 3);
    assert_eq!(step, Some(Change(vec![(7, Voter), (3, Removed)])));
}

#[test]
fn removed_members_leave_the_group() {
    let step = plan(1, &members(&[1, 2]), &conf(&[1, 2, 3], &[4]), &|r| r < 3);
    assert_eq!(step, Some(Change(vec![(2, Learner), (3, Removed), (4, Removed)])));
    let removed_leader = plan(3, &members(&[1, 2]), &conf(&[1, 2, 3], &[]), &all);
    assert_eq!(removed_leader, Some(Transfer(1)));
}

#[test]
fn leaving_joint_configuration_precedes_other_changes() {
    let joint = Conf { joint: true, ..conf(&[1, 2, 3], &[]) };
    assert_eq!(plan(1, &members(&[1, 2, 3, 4]), &joint, &all), Some(Leave));
}

/// For any combination of member states, repeated calls to `plan` reach a configuration that needs no more changes.
/// Every intermediate configuration has a live majority.
#[test]
fn voter_changes_converge_and_keep_live_majority() {
    for bits in 0..4u32.pow(5) {
        let state = |r: u64| (bits / 4u32.pow(r as u32 - 1)) % 4;
        let members: Vec<MemberView> = (1..=5)
            .filter(|r| state(*r) != 3)
            .map(|r| MemberView {
                replica: r,
                live: state(r) != 1,
                serving: state(r) != 2,
                stopped: false,
                placed: true,
                domain: None,
            })
            .collect();
        let live = |r: u64| members.iter().any(|m| m.replica == r && m.live);
        let mut conf = conf(&[1, 2, 3], &[]);
        let Some(mut leader) = conf.voters.iter().copied().find(|r| live(*r)) else { continue };
        if conf.voters.iter().filter(|r| live(**r)).count() < 2 {
            continue;
        }
        let mut steps = 0;
        while let Some(step) = plan(leader, &members, &conf, &live) {
            steps += 1;
            assert!(steps < 20, "{members:?} does not converge: {conf:?} leader {leader} {step:?}");
            match step {
                Leave => conf.joint = false,
                Transfer(to) => {
                    assert!(conf.voters.contains(&to));
                    leader = to;
                }
                Change(changes) => {
                    for (replica, role) in changes {
                        conf.voters.retain(|r| *r != replica);
                        conf.learners.retain(|r| *r != replica);
                        match role {
                            Voter => conf.voters.push(replica),
                            Learner => conf.learners.push(replica),
                            Removed => {}
                        }
                    }
                    let votes = conf.voters.iter().filter(|r| live(**r)).count();
                    assert!(votes > conf.voters.len() / 2, "{members:?} {conf:?}");
                    assert!(conf.voters.contains(&leader));
                }
            }
        }
    }
}

#[test]
fn moved_replica_is_removed_only_after_its_successor_votes() {
    let members = [member(1), member(2), MemberView { placed: false, ..member(3) }, member(4)];
    let step = |voters: [u64; 3], learners: &[u64], behind: u64| {
        let conf = Conf { voters: voters.into(), learners: learners.into(), joint: false };
        plan(1, &members, &conf, &|replica| replica != behind)
    };
    let change = |changes: &[(u64, Role)]| Some(Step::Change(changes.into()));
    assert_eq!(step([1, 2, 3], &[], 4), change(&[(4, Role::Learner)]));
    assert_eq!(step([1, 2, 3], &[4], 4), None);
    assert_eq!(step([1, 2, 3], &[4], 0), change(&[(4, Role::Voter), (3, Role::Learner)]));
    assert_eq!(step([1, 2, 4], &[3], 2), None);
    assert_eq!(step([1, 2, 4], &[3], 0), change(&[(3, Role::Removed)]));
    assert_eq!(step([1, 2, 4], &[], 3), None);
}

#[test]
fn voters_are_spread_over_failure_domains() {
    let members = [(1, 0), (2, 0), (3, 1), (4, 2)]
        .map(|(replica, domain)| MemberView { domain: Some(domain), ..member(replica) });
    let conf = Conf { voters: vec![1, 2, 3], learners: vec![4], joint: false };
    let step = Step::Change(vec![(4, Role::Voter), (2, Role::Learner)]);
    assert_eq!(plan(1, &members, &conf, &|_| true), Some(step));
}
