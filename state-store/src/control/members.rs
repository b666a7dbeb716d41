//! Applies the commands that change the cluster's members: a director joins, starts, is declared down or up, changes
//! its state, or is removed.

use std::net::SocketAddr;

use holdfast_schema::cluster::{
    ClusterState, DirectorId, FormerMember, LipAssignment, Member, MemberState, Refusal,
    RefusalCode, ReplicaId, tie_breaker_marker,
};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;

use super::past;
use super::{CommandResult, lips, refuse, validate};

/// Maximum number of members in a cluster.
pub const MAX_MEMBERS: usize = 256;

/// The number of removed members that the cluster remembers.
const MAX_FORMER_MEMBERS: usize = 16;

/// The reason of a removal that needs no notice, because the member's address has a new owner.
pub const REPLACED: &str = "its machine has returned with an empty disk";

/// The reason of a removal after which no list of peers admits the member's address.
pub const STOLEN: &str = "its machine was stolen";

/// A director that joins.
pub(super) struct NewMember<'a> {
    pub name: &'a str,
    /// The name of the join slot that the director uses.
    pub slot: &'a str,
    pub address: SocketAddr,
    pub key_fingerprint: [u8; 32],
    pub connected: &'a [Prefix],
}

/// The data that a member reports when it starts or restarts.
pub(super) struct Start<'a> {
    pub incarnation: u64,
    pub address: SocketAddr,
    pub unclean: bool,
    pub sessions_lost: bool,
    pub connected: &'a [Prefix],
}

pub(super) fn find(cluster: &ClusterState, director: DirectorId) -> Result<&Member, Refusal> {
    cluster.control_member(director).ok_or_else(|| Refusal {
        code: RefusalCode::NotFound,
        message: format!("there is no director with ID {director}"),
        hint: "it may have been removed".to_owned(),
    })
}

fn find_mut(cluster: &mut ClusterState, director: DirectorId) -> Result<&mut Member, Refusal> {
    find(cluster, director)?;
    Ok(cluster
        .members
        .get_mut(&director)
        .or(cluster.extensions.tie_breaker.as_mut())
        .expect("the member was just found"))
}

/// A director's name, or its ID if it is unknown.
pub(super) fn name(cluster: &ClusterState, director: DirectorId) -> String {
    find(cluster, director).map_or_else(|_| format!("director {director}"), |m| m.name.clone())
}

fn address_free(
    cluster: &ClusterState,
    address: SocketAddr,
    except: Option<DirectorId>,
) -> Result<(), Refusal> {
    match cluster.control_members().find(|m| m.address == address && Some(m.id) != except) {
        None => Ok(()),
        Some(other) => refuse(
            RefusalCode::Exists,
            format!("director {} is already at {address}", other.name),
            "give each director a peer address of its own in its node file",
        ),
    }
}

fn new_replica(cluster: &mut ClusterState) -> ReplicaId {
    let replica = ReplicaId(cluster.next.replica);
    cluster.next.replica += 1;
    replica
}

/// Checks a join against the rule that a cluster with a tie-breaker must have exactly two directors.
pub fn check_tie_breaker(cluster: &ClusterState, is_tie_breaker: bool) -> Result<(), Refusal> {
    let (message, hint) = match (&cluster.extensions.tie_breaker, cluster.members.len()) {
        (Some(Member { name, .. }), directors) if is_tie_breaker || directors == 2 => (
            format!(
                "the cluster has the tie-breaker {name}, which permits only two directors beside it"
            ),
            format!("run `holdfast node remove {name}` first"),
        ),
        (None, directors) if is_tie_breaker && directors != 2 => (
            format!("a tie-breaker needs a cluster of two directors, not {directors}"),
            "three or more directors form a majority by themselves".to_owned(),
        ),
        _ if is_tie_breaker && !past::has_extensions(cluster.format) => (
            format!(
                "a tie-breaker needs format {}, and the cluster uses format {}",
                past::WITH_EXTENSIONS,
                cluster.format
            ),
            "`holdfast status` shows which directors delay the format switch".to_owned(),
        ),
        // Require both directors to be up. A director that is down may hold an unlimited lease on an active backend, or
        // have changes that must still be merged.
        _ if is_tie_breaker && cluster.members.values().any(|member| member.down) => (
            "a tie-breaker can join only while both directors are up".to_owned(),
            "start or replace the other director".to_owned(),
        ),
        _ => return Ok(()),
    };
    refuse(RefusalCode::Precondition, message, hint)
}

/// Adds a new member. The caller has already validated the director's join token, which this function consumes.
pub(super) fn join(cluster: &mut ClusterState, new: NewMember<'_>) -> CommandResult {
    if cluster.member_named(new.name).is_some() && new.slot != new.name {
        let message = format!("the cluster already has a member named {}", new.name);
        return refuse(
            RefusalCode::Exists,
            message,
            "choose another name, as with `holdfast setup --name`; if that director is lost, `holdfast node remove` it first",
        );
    }
    if cluster.member_named(new.name).is_some() {
        return refuse(
            RefusalCode::NotAllowed,
            format!("the join token for {} was used already", new.name),
            "issue a new token with `holdfast node add`",
        );
    }
    address_free(cluster, new.address, None)?;
    if let Some(m) = cluster.control_members().find(|m| m.key_fingerprint == new.key_fingerprint) {
        return refuse(
            RefusalCode::NotAllowed,
            format!("director {} has the same key", m.name),
            "do not copy a data directory; use an empty one",
        );
    }
    if past::replicas_validate(cluster.format) {
        validate::check_director(cluster, new.name, new.connected)?;
    }
    if cluster.members.len() >= MAX_MEMBERS {
        let message = format!("the cluster has {MAX_MEMBERS} directors already");
        return refuse(RefusalCode::Precondition, message, "remove one first");
    }
    let is_tie_breaker = new.connected == [tie_breaker_marker()];
    check_tie_breaker(cluster, is_tie_breaker)?;
    let inherited = if is_tie_breaker { Vec::new() } else { lips::inheritance(cluster) };
    let shortage = lips::shortage(cluster, &cluster.spec, cluster.members.len() + 1, &inherited);
    if let Some(message) = shortage.filter(|_| !is_tie_breaker) {
        return refuse(
            RefusalCode::Precondition,
            message,
            "enlarge `lip-pool` in the cluster file, which `holdfast config show` prints, and run `holdfast apply`",
        );
    }
    let id = DirectorId(cluster.next.director);
    cluster.next.director += 1;
    cluster.extensions.skipped_from = None;
    let replica = new_replica(cluster);
    cluster.tokens.remove(new.name);
    cluster.tokens.remove(new.slot);
    let member = Member {
        id,
        name: new.name.to_owned(),
        address: new.address,
        replica,
        incarnation: 1,
        state: MemberState::Joining,
        down: false,
        unclean: false,
        key_fingerprint: new.key_fingerprint,
        connected: new.connected.to_vec(),
    };
    if is_tie_breaker {
        cluster.extensions.tie_breaker = Some(Member { state: MemberState::Drained, ..member })
    } else {
        drop(cluster.members.insert(id, member))
    }
    cluster.membership_epoch += 1;
    let owned = LipAssignment { owner: Some(id), quarantined: false };
    cluster.lips.extend(inherited.into_iter().map(|lip| (lip, owned.clone())));
    lips::assign(cluster);
    Ok(Some(u64::from(id.0)))
}

/// Records that a member has started. The incarnation on the member's disk must be higher than the last recorded
/// incarnation. Otherwise the disk is a copy or was restored from an old state, and the start is refused.
pub(super) fn started(
    cluster: &mut ClusterState,
    director: DirectorId,
    start: Start<'_>,
) -> CommandResult {
    address_free(cluster, start.address, Some(director))?;
    let known = find(cluster, director)?;
    if start.incarnation <= known.incarnation {
        return refuse(
            RefusalCode::NotAllowed,
            format!(
                "director {} has started {} times according to the cluster, but {} times according to its disk: \
                 the data directory is a copy or an old state of the real one",
                known.name, known.incarnation, start.incarnation
            ),
            "run only one machine with this identity; to use this one, remove the director and add \
             it again with an empty data directory",
        );
    }
    let replica = if start.sessions_lost { new_replica(cluster) } else { known.replica };
    let member = find_mut(cluster, director)?;
    member.replica = replica;
    member.incarnation = start.incarnation;
    member.address = start.address;
    member.unclean = start.unclean;
    member.connected = start.connected.to_vec();
    member.down = false;
    // In a pair, clear both directors' `stopped` marks. The partner's mark may be stale, because the partner may have
    // started and taken over while this
    // director was off.
    cluster.extensions.stopped.clear();
    cluster.membership_epoch += 1;
    Ok(Some(replica.0))
}

/// Gives a member a new replica in the control group (the Raft group that stores the membership), because the member's
/// old replica has lost its data. `seat` is a number that distinguishes a member's successive replicas in that group.
/// The number grows with the member's boot count, so a delayed command from an earlier start changes nothing.
pub(super) fn take_seat(
    cluster: &mut ClusterState,
    director: DirectorId,
    seat: u32,
) -> CommandResult {
    find(cluster, director)?;
    let known = cluster.control.seats.entry(director).or_default();
    if seat > *known {
        *known = seat;
        cluster.membership_epoch += 1;
    }
    Ok(None)
}

/// Declares a member down or up. The member's planned changes (joins, drains and undrains) stay in progress, because
/// the traffic that those changes moved between directors has to settle first. The daemon on the Raft leader ends the
/// planned changes afterwards.
pub(super) fn set_down(
    cluster: &mut ClusterState,
    director: DirectorId,
    incarnation: u64,
    down: bool,
) -> CommandResult {
    let member = find_mut(cluster, director)?;
    if member.incarnation != incarnation || member.down == down {
        return Ok(None);
    }
    member.down = down;
    cluster.extensions.stopped.retain(|stopped| down || *stopped != director);
    cluster.membership_epoch += 1;
    Ok(None)
}

/// Moves a member to another state. Returns whether the change was possible only because of `force`.
pub(super) fn set_state(
    cluster: &mut ClusterState,
    director: DirectorId,
    to: MemberState,
    force: bool,
) -> Result<bool, Refusal> {
    use MemberState::{Active, Drained, Draining, Joining};
    let member = find(cluster, director)?;
    let (name, from) = (member.name.clone(), member.state);
    if from == to {
        return Ok(false);
    }
    if !cluster.members.contains_key(&director) {
        return refuse(
            RefusalCode::Precondition,
            format!("{name} is a tie-breaker, and forwards nothing"),
            "",
        );
    }
    let usual = matches!(
        (from, to),
        (Joining, Active | Draining)
            | (Active, Draining)
            | (Draining, Drained | Active)
            | (Drained, Active | Joining)
    );
    let mut objection = (!usual).then(|| Refusal {
        code: RefusalCode::Precondition,
        message: format!(
            "director {name} cannot go from {} to {}",
            state_name(from),
            state_name(to)
        ),
        hint: "use `holdfast node drain` and `holdfast node undrain` to change its state"
            .to_owned(),
    });
    if matches!(to, Draining | Drained) && matches!(from, Active | Draining) {
        objection = objection.or(check_last_serving(cluster, director));
    }
    match objection {
        Some(refusal) if !force => Err(refusal),
        objection => {
            find_mut(cluster, director)?.state = to;
            cluster.membership_epoch += 1;
            Ok(objection.is_some())
        }
    }
}

/// Moves a member from the state `from` to the state `to`. The command is refused if the member has meanwhile entered a
/// third state.
pub(super) fn proceed(
    cluster: &mut ClusterState,
    director: DirectorId,
    from: MemberState,
    to: MemberState,
) -> CommandResult {
    let member = find(cluster, director)?;
    if member.state != from && member.state != to {
        return refuse(
            RefusalCode::Precondition,
            format!(
                "director {} is now {}, so it cannot go from {} to {}",
                member.name,
                state_name(member.state),
                state_name(from),
                state_name(to)
            ),
            "nothing needs to be done",
        );
    }
    set_state(cluster, director, to, false)?;
    Ok(None)
}

/// Refuses a drain if no other director would be left to take the traffic.
fn check_last_serving(cluster: &ClusterState, director: DirectorId) -> Option<Refusal> {
    let serving = |m: &&Member| m.state == MemberState::Active && !m.down;
    let others: Vec<&str> = cluster
        .members
        .values()
        .filter(|m| m.id != director)
        .filter(serving)
        .map(|m| m.name.as_str())
        .collect();
    others.is_empty().then(|| {
        let vips: Vec<String> = cluster.vips().iter().map(|v| v.to_string()).collect();
        let vip_list = if vips.is_empty() { "any VIP".to_owned() } else { vips.join(", ") };
        Refusal {
            code: RefusalCode::Precondition,
            message: format!(
                "director {} is the last serving director: none of the {} members would be left to \
                 announce {vip_list}",
                name(cluster, director),
                cluster.members.len()
            ),
            hint: "bring another director into service first, or force it with a reason".to_owned(),
        }
    })
}

/// Removes a member, and returns whether the removal was possible only because of `force`. The leader has already
/// checked that the Raft groups keep their quorums ([`super::removal`]).
pub(super) fn remove(
    cluster: &mut ClusterState,
    director: DirectorId,
    reason: Option<&str>,
) -> Result<bool, Refusal> {
    let (member, force) = (find(cluster, director)?, reason.is_some());
    if cluster.members.keys().eq([&director]) {
        return refuse(
            RefusalCode::Precondition,
            format!(
                "director {} is the only member: removing it would leave no voter to form a quorum",
                member.name
            ),
            "stop it and delete its data directory to end the cluster",
        );
    }
    let objection = (member.state != MemberState::Drained).then(|| Refusal {
        code: RefusalCode::Precondition,
        message: format!("director {} is {}, not drained", member.name, state_name(member.state)),
        hint: format!(
            "run `holdfast node drain {}` first, or force it with a reason if the machine is lost",
            member.name
        ),
    });
    match objection {
        Some(refusal) if !force => Err(refusal),
        objection => {
            let Member { id, name, address, key_fingerprint, down, .. } = member.clone();
            let former = &mut cluster.extensions.former;
            if reason == Some(REPLACED) {
                former.retain(|earlier| earlier.address != address);
            } else if past::records_former_members(cluster.format) {
                if former.len() >= MAX_FORMER_MEMBERS {
                    let is_kept = |f: &FormerMember| f.is_stolen == Some(true);
                    let informed = former.iter().position(|f| f.is_informed && !is_kept(f));
                    let oldest = former.iter().position(|f| !is_kept(f));
                    former.remove(informed.or(oldest).unwrap_or(0));
                }
                former.push(FormerMember {
                    id,
                    name,
                    address,
                    key_fingerprint,
                    is_informed: !force && !down,
                    is_stolen: (cluster.format >= Format::TWELFTH).then(|| reason == Some(STOLEN)),
                });
            }
            lips::quarantine(cluster, director);
            cluster.members.remove(&director);
            cluster.extensions.tie_breaker.take_if(|m| m.id == director);
            cluster.extensions.stopped.remove(&director);
            cluster.control.seats.remove(&director);
            cluster.planned.retain(|p| p.director != director);
            cluster.membership_epoch += 1;
            Ok(objection.is_some())
        }
    }
}

fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Joining => "joining",
        MemberState::Active => "active",
        MemberState::Draining => "draining",
        MemberState::Drained => "drained",
    }
}
