//! Checks that every Raft group keeps a quorum when a director is removed. The check uses each group's current voters.
//!
//! The control group's state machine cannot make this check, because the voter lists are internal to Raft and not part
//! of the replicated state. The group's leader therefore makes the check before it proposes the removal.

use holdfast_schema::cluster::{ClusterState, DirectorId, Refusal, RefusalCode};

/// The voters of one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupVoters {
    /// The group's name, for messages.
    pub name: String,
    /// Whether this group is the control group.
    pub control: bool,
    /// The voters: two lists in a joint configuration, otherwise one list. `None` stands for a voter whose replica
    /// belongs to no current member.
    pub halves: Vec<Vec<Option<DirectorId>>>,
}

/// The reason why a director must not be removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Objection {
    /// The refusal that the operator sees.
    pub refusal: Refusal,
    /// Whether the operator can override the refusal with `--force` and a reason.
    pub forcible: bool,
}

/// Returns an objection if some group needs `director` for a quorum, or `None` if the director can be removed.
///
/// A majority of the old voters must commit the change of voters, and the removed director does not count towards that
/// majority. If a session group (a Raft group that replicates sessions) has already lost its majority, removing one of
/// its dead voters does no further harm. Such a removal can be forced, and the group is then re-created.
pub fn check_removal(
    cluster: &ClusterState,
    groups: &[GroupVoters],
    director: DirectorId,
    reachable: &dyn Fn(DirectorId) -> bool,
) -> Option<Objection> {
    let is_alive = |d: DirectorId| cluster.control_member(d).is_some() && reachable(d);
    let lacking = |half: &&Vec<Option<DirectorId>>| {
        let left = half.iter().flatten().filter(|d| **d != director && is_alive(**d)).count();
        half.contains(&Some(director)) && left < majority(half.len())
    };
    let affected: Vec<(&GroupVoters, &Vec<Option<DirectorId>>)> =
        groups.iter().filter_map(|g| Some((g, g.halves.iter().find(lacking)?))).collect();
    let (group, half) = *affected.first()?;
    let name = |d: &Option<DirectorId>| {
        let member = d.and_then(|d| cluster.control_member(d));
        member.map_or_else(|| "a removed director".to_owned(), |m| m.name.clone())
    };
    let director_name = name(&Some(director));
    let names = |list: Vec<&Option<DirectorId>>| -> String {
        list.into_iter().map(name).collect::<Vec<_>>().join(", ")
    };
    let (alive, dead): (Vec<&Option<DirectorId>>, Vec<&Option<DirectorId>>) =
        half.iter().partition(|d| d.is_some_and(is_alive));
    let left = alive.iter().filter(|d| ***d != Some(director)).count();
    let more = match affected.len() - 1 {
        0 => String::new(),
        n => format!(" and {n} more groups"),
    };
    let message = format!(
        "without director {director_name} there is no quorum in {}{more}: of its {} voters ({}) {} must be \
         reachable; reachable now: {}{}, after the removal: {left}",
        group.name,
        half.len(),
        names(half.iter().collect()),
        majority(half.len()),
        alive.len(),
        if dead.is_empty() { String::new() } else { format!(" (down: {})", names(dead)) },
    );
    let forcible = !is_alive(director) && affected.iter().all(|(g, _)| !g.control);
    let refusal = Refusal {
        code: RefusalCode::Precondition,
        message,
        hint: remedy(cluster, half, director, forcible, &is_alive),
    };
    Some(Objection { refusal, forcible })
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

fn remedy(
    cluster: &ClusterState,
    half: &[Option<DirectorId>],
    director: DirectorId,
    forcible: bool,
    is_alive: &dyn Fn(DirectorId) -> bool,
) -> String {
    if forcible {
        return "bring its voters back; if their machines are lost, force the removal of each of \
                them with a reason: the group is then re-created from the remaining replicas"
            .to_owned();
    }
    let director_name = cluster.members.get(&director).map_or("it", |m| m.name.as_str());
    let others = || cluster.control_members().filter(|m| m.id != director);
    let dead: Vec<&str> = others()
        .filter(|m| half.contains(&Some(m.id)) && !is_alive(m.id))
        .map(|m| m.name.as_str())
        .collect();
    if !dead.is_empty() {
        let dead = dead.join(", ");
        return format!("bring {dead} back first, or remove {dead} with --force if it is lost");
    }
    if others().any(|m| is_alive(m.id)) {
        return format!(
            "run `holdfast node drain {director_name}` first: it moves the votes to the others"
        );
    }
    "first bring another director back, or add one, to take over the vote".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::Cluster;

    fn group(name: &str, voters: &[u32]) -> GroupVoters {
        let half = voters.iter().map(|v| (*v != 0).then_some(DirectorId(*v))).collect();
        GroupVoters {
            name: name.to_owned(),
            control: name == "the control group",
            halves: vec![half],
        }
    }

    fn control(voters: &[u32]) -> GroupVoters {
        group("the control group", voters)
    }

    fn check(
        members: u8,
        groups: &[GroupVoters],
        director: u32,
        dead: &[u32],
    ) -> Option<Objection> {
        let cluster = Cluster::of(members).record.cluster;
        check_removal(&cluster, groups, DirectorId(director), &|d| !dead.contains(&d.0))
    }

    #[test]
    fn removing_sole_voter_is_refused_with_drain_hint() {
        let objection = check(2, &[control(&[1])], 1, &[]).unwrap();
        assert_eq!(
            objection.refusal.message,
            "without director d1 there is no quorum in the control group: of its 1 voters (d1) 1 must be \
             reachable; reachable now: 1, after the removal: 0"
        );
        assert!(objection.refusal.hint.contains("holdfast node drain d1"), "{objection:?}");
        assert!(!objection.forcible);
        let alone = check(2, &[control(&[1])], 1, &[2]).unwrap();
        assert!(alone.refusal.hint.contains("bring another director back"), "{alone:?}");
        assert_eq!(check(2, &[control(&[1])], 2, &[]), None, "the learner can be removed");
        assert_eq!(check(2, &[control(&[1])], 2, &[2]), None, "a dead learner can be removed");
    }

    #[test]
    fn removal_needs_a_live_majority_of_old_voters() {
        let three = [control(&[1, 2, 3]), group("shard 0", &[1, 2, 3])];
        assert_eq!(check(3, &three, 2, &[]), None);
        assert_eq!(check(3, &three, 3, &[3]), None, "the dead voter can be removed");
        let objection = check(3, &three, 2, &[3]).unwrap();
        assert_eq!(
            objection.refusal.message,
            "without director d2 there is no quorum in the control group and 1 more groups: of its 3 \
             voters (d1, d2, d3) 2 must be reachable; reachable now: 2 (down: d3), after the removal: 1"
        );
        assert!(objection.refusal.hint.contains("remove d3 with --force"), "{objection:?}");
        assert!(!objection.forcible);
        // A director that was just removed but is still a voter does not count as live.
        assert!(check(3, &[control(&[1, 0, 3])], 3, &[]).is_some());
        // Each of the two voter lists of a joint configuration needs a majority.
        let halves = [vec![Some(DirectorId(1))], vec![Some(DirectorId(2))]];
        let joint = GroupVoters { halves: halves.to_vec(), ..control(&[]) };
        assert!(check(3, std::slice::from_ref(&joint), 1, &[]).is_some());
        assert!(check(3, std::slice::from_ref(&joint), 2, &[]).is_some());
        assert_eq!(check(3, &[joint], 3, &[]), None);
    }

    #[test]
    fn dead_voter_of_shard_without_majority_is_removable_by_force() {
        let groups = [control(&[1, 4, 5]), group("shard 0", &[1, 2, 3])];
        let objection = check(5, &groups, 2, &[2, 3]).unwrap();
        assert!(objection.forcible && objection.refusal.hint.contains("re-created"));
        // The removal of a live voter cannot be forced, because that voter still has the group's data.
        assert!(!check(5, &groups, 1, &[2, 3]).unwrap().forcible);
    }
}
