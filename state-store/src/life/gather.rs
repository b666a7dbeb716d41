//! Decides how machines with the same list of peers form one cluster, before they are members. This module does no I/O.
//!
//! A machine with an empty disk asks each peer in turn, and joins as soon as a member gives it a token. The peer with
//! the lowest address creates the cluster if all others give the same *epoch* in two successive rounds. An epoch changes
//! with each start and each attempt to join. All peers were therefore empty at one moment between the rounds, which a
//! single round could not show while a cluster passes from one disk to another.
//!
//! A member *invites* each listed machine that is no member. That machine then asks the member too, and creates no
//! cluster, so a list can be replaced by one that has no machine in common with it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use holdfast_schema::cluster::{ClusterState, DirectorId};
use serde::{Deserialize, Serialize};

use super::roster::{Lists, Wish};
use crate::control::{MAX_MEMBERS, past};

/// A request to a peer.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Request {
    /// The sender wants to join.
    Ask(Ask),
    /// The sender is a member, and its list names the recipient. The reply is the reason why the recipient has not joined.
    Invite {
        /// The sender's peer address.
        member: SocketAddr,
    },
}

/// The request of a machine with an empty disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ask {
    /// The name under which it wants to join.
    pub name: String,
    /// Its peer address.
    pub address: SocketAddr,
    /// The machines that its list wants, unless that list has unresolved names.
    #[serde(default)]
    pub wanted: Option<BTreeSet<SocketAddr>>,
}

/// A peer's reply.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// The peer has no cluster either.
    Empty {
        /// The peer's epoch.
        epoch: u64,
        /// The peer's own list.
        peers: BTreeSet<SocketAddr>,
    },
    /// The peer is a member, and has issued this join token.
    Token(String),
    /// The peer has not replied, or cannot admit the machine now, for this reason.
    Wait(String),
}

/// The next step of a machine with an empty disk.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Create the cluster.
    Found,
    /// Join with this token, and call [`Gathering::end_attempt`] if that fails.
    Join(String),
    /// Ask the peers again later, for this reason.
    Wait(String),
}

/// The state of a process that is not a member yet.
pub struct Gathering {
    me: SocketAddr,
    peers: BTreeSet<SocketAddr>,
    /// The members outside the list that have invited this machine.
    hosts: Vec<SocketAddr>,
    /// The reason why this machine takes no part in creating a cluster.
    objection: Option<String>,
    epoch: u64,
    /// Whether this process is creating or joining a cluster.
    is_attempting: bool,
    /// The other peers' epochs in the last round, if all of them were empty.
    epochs: Option<Vec<u64>>,
}

impl Gathering {
    /// `peers` includes `me`. `epoch` is a random number.
    pub fn new(me: SocketAddr, peers: BTreeSet<SocketAddr>, epoch: u64) -> Gathering {
        let (hosts, objection, epochs) = Default::default();
        Gathering { me, peers, hosts, objection, epoch, is_attempting: false, epochs }
    }

    /// Keeps this machine and its peers from creating a cluster, or permits that again.
    pub fn object(&mut self, reason: Option<String>) {
        self.objection = reason;
    }

    /// Notes a member's invitation.
    pub fn invite(&mut self, member: SocketAddr) {
        let is_known = self.peers.contains(&member) || self.hosts.contains(&member);
        if !is_known && self.hosts.len() < MAX_MEMBERS {
            self.hosts.push(member);
        }
    }

    /// Replaces the list. The rounds with another list prove nothing about this one.
    pub fn set_peers(&mut self, peers: &BTreeSet<SocketAddr>) {
        if self.peers != *peers {
            (self.peers, self.epochs, self.epoch) =
                (peers.clone(), None, self.epoch.wrapping_add(1));
        }
    }

    /// The peers to ask in a round. The round ends early with a token, because a second token would replace it.
    pub fn others(&self) -> Vec<SocketAddr> {
        let hosts = self.hosts.iter().filter(|host| !self.peers.contains(host));
        self.peers.iter().chain(hosts).copied().filter(|peer| *peer != self.me).collect()
    }

    /// The reply to another machine's request.
    pub fn reply(&self) -> Reply {
        if self.is_attempting {
            Reply::Wait("it is joining".to_owned())
        } else if let Some(objection) = &self.objection {
            Reply::Wait(objection.clone())
        } else if let Some(host) = self.hosts.first() {
            Reply::Wait(format!("{host} has invited it to a cluster"))
        } else {
            Reply::Empty { epoch: self.epoch, peers: self.peers.clone() }
        }
    }

    /// Evaluates the replies of one round, which are in the order of [`Gathering::others`].
    pub fn step(&mut self, replies: Vec<Reply>) -> Step {
        let (before, mut epochs, mut reasons) = (self.epochs.take(), Vec::new(), Vec::new());
        for (peer, reply) in self.others().into_iter().zip(replies) {
            match reply {
                Reply::Token(token) => return self.attempt(Step::Join(token)),
                Reply::Empty { epoch, peers } if peers == self.peers => epochs.push(epoch),
                Reply::Empty { .. } => reasons.push(format!("{peer} has another list of peers")),
                Reply::Wait(reason) => reasons.push(format!("{peer}: {reason}")),
            }
        }
        if let Reply::Wait(objection) = self.reply() {
            reasons.push(objection);
            return Step::Wait(reasons.join("; "));
        }
        match self.peers.first() {
            _ if !self.peers.contains(&self.me) => {
                Step::Wait("the list of peers lacks this machine".to_owned())
            }
            _ if epochs.len() + 1 < self.peers.len() => Step::Wait(reasons.join("; ")),
            Some(first) if *first != self.me => Step::Wait(format!("{first} creates the cluster")),
            _ if before.as_ref() == Some(&epochs) => {
                self.epochs = before;
                self.attempt(Step::Found)
            }
            _ => {
                self.epochs = Some(epochs);
                Step::Wait("no peer has a cluster; confirming that".to_owned())
            }
        }
    }

    fn attempt(&mut self, step: Step) -> Step {
        (self.is_attempting, self.epoch) = (true, self.epoch.wrapping_add(1));
        step
    }

    /// Notes that the attempt to join has failed.
    pub fn end_attempt(&mut self) {
        self.is_attempting = false;
    }
}

/// What a member does for a machine with an empty disk.
#[derive(Clone, PartialEq, Debug)]
pub enum Welcome {
    /// Issue a token.
    Invite,
    /// Remove the machine's former member, and then issue a token.
    Replace(DirectorId),
    /// Remove a lost member that the lists omit, so that the machine can inherit its name and its LIPs.
    Succeed(DirectorId),
    /// Take over from the machine's former member, which had the only vote of the pair.
    TakeOver,
    /// Reply with this reason.
    Refuse(String),
}

/// How well a member knows the cluster's state.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Knowledge {
    /// A majority has just confirmed it.
    Confirmed,
    /// The list has no peers but the members, and this process has been in contact with all of them.
    Recent,
    /// The cluster may have changed or grown without this member.
    Doubtful,
}

/// Decides on a request that a member has received at the Unix time `now_s`.
pub fn welcome(
    cluster: &ClusterState,
    knowledge: Knowledge,
    lists: &Lists,
    ask: &Ask,
    now_s: u64,
) -> Welcome {
    let Ask { name, address, wanted } = ask;
    let is_invited = cluster.tokens.get(name).is_some_and(|slot| slot.expires_at_s > now_s);
    let former = cluster.extensions.former.iter().rfind(|former| former.address == *address);
    // A removal in an older format may have been a theft if the cluster has replaced its secrets.
    let has_lost_secrets = cluster.extensions.secret.is_some();
    let is_stolen = former.is_some_and(|former| former.is_stolen.unwrap_or(has_lost_secrets));
    let predecessor = cluster.members.values().find(|member| {
        member.down
            && wanted.as_ref().is_some_and(|wanted| !wanted.contains(&member.address))
            && lists.omit_with_newcomer(cluster, member.address)
    });
    let namesake = cluster.member_named(name).filter(|member| member.address != *address);
    let refusal = match cluster.control_members().find(|member| member.address == *address) {
        _ if !past::records_former_members(cluster.format) => {
            "the cluster records no removals yet; see `holdfast status` there".to_owned()
        }
        None if is_stolen && !is_invited => {
            format!(
                "the machine at this address was stolen; `holdfast node add {name}` admits a new one"
            )
        }
        _ if lists.wish(cluster, *address) == Some(Wish::Leave) => {
            "the lists of most directors omit this machine".to_owned()
        }
        None if let Some(member) = predecessor.filter(|_| knowledge == Knowledge::Confirmed) => {
            return Welcome::Succeed(member.id);
        }
        _ if let Some(member) = namesake => {
            format!(
                "the member at {} has the name {name}; rename this machine, or omit that one from the lists",
                member.address
            )
        }
        Some(_) if knowledge == Knowledge::Recent && cluster.is_bare_pair() => {
            return Welcome::TakeOver;
        }
        _ if knowledge != Knowledge::Confirmed => {
            "it has no majority; see `holdfast status` there".to_owned()
        }
        // A request can be late, so it does not prove that the member at its address has lost its disk.
        Some(member) if member.down => return Welcome::Replace(member.id),
        Some(member) => format!("its former member {} is not declared down yet", member.name),
        None => return Welcome::Invite,
    };
    Welcome::Refuse(refusal)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    struct Machine {
        /// The cluster on its disk.
        disk: Option<u32>,
        process: Option<Gathering>,
        replies: Vec<Reply>,
        /// The cluster that has admitted it, before it has stored that.
        admitted: Option<u32>,
        token: Option<u32>,
    }

    fn address(index: usize) -> SocketAddr {
        ([192, 0, 2, index as u8], 7_400).into()
    }

    /// Lets a machine take one step, which asks at most one peer.
    fn advance(all: &mut [Machine], index: usize, new_cluster: u32) {
        let reply_of = |machine: &Machine| match (&machine.process, machine.disk) {
            (None, _) => Reply::Wait("silent".to_owned()),
            (Some(_), Some(cluster)) => Reply::Token(cluster.to_string()),
            (Some(process), None) => process.reply(),
        };
        let next = (0..all.len()).filter(|other| *other != index).nth(all[index].replies.len());
        let reply = next.map(|other| reply_of(&all[other]));
        let running =
            Vec::from_iter(all.iter().filter(|m| m.process.is_some()).flat_map(|m| m.disk));
        let Machine { disk: disk @ None, process: Some(process), replies, admitted, token } =
            &mut all[index]
        else {
            return;
        };
        match (admitted.take(), token.take(), reply) {
            (Some(cluster), ..) => *disk = Some(cluster),
            (_, Some(cluster), _) if running.contains(&cluster) => *admitted = Some(cluster),
            (_, Some(_), _) => process.end_attempt(),
            (.., Some(reply)) if !matches!(replies.last(), Some(Reply::Token(_))) => {
                replies.push(reply)
            }
            _ => match process.step(std::mem::take(replies)) {
                Step::Found => *admitted = Some(new_cluster),
                Step::Join(text) => *token = text.parse().ok(),
                Step::Wait(_) => {}
            },
        }
    }

    #[test]
    fn no_order_of_starts_crashes_and_lost_disks_creates_two_clusters() {
        for seed in 0..3_000 {
            let (mut rng, count) = (StdRng::seed_from_u64(seed), 1 + seed as usize % 4);
            let machine = |disk, process| Machine {
                disk,
                process,
                replies: Vec::new(),
                admitted: None,
                token: None,
            };
            let mut all = Vec::from_iter((0..count).map(|_| machine(None, None)));
            // Unequal speeds let a cluster move while one machine is in the middle of a round.
            let speeds = Vec::from_iter((0..count).map(|_| rng.random_range(0.05..1.0)));
            for step in 0..1_200 {
                let (index, has_faults) = (rng.random_range(0..count), step < 1_000);
                let disk = all[index].disk;
                let process =
                    Gathering::new(address(index), (0..count).map(address).collect(), rng.random());
                match rng.random_range(0..40) {
                    _ if has_faults && !rng.random_bool(speeds[index]) => {}
                    0 if has_faults => all[index] = machine(disk, None),
                    1..12 if has_faults && disk.is_some() => {
                        all[index] = machine(None, Some(process))
                    }
                    _ if all[index].process.is_none() => all[index] = machine(disk, Some(process)),
                    _ => advance(&mut all, index, step),
                }
                let clusters = BTreeSet::from_iter(all.iter().flat_map(|m| m.disk.or(m.admitted)));
                assert!(clusters.len() <= 1, "seed {seed}, step {step}");
            }
            assert!(all.iter().all(|machine| machine.disk.is_some()), "seed {seed}");
        }
    }

    #[test]
    fn changed_list_needs_two_new_rounds() {
        let list = |second| BTreeSet::from([address(0), address(second)]);
        let empty = |second| vec![Reply::Empty { epoch: 7, peers: list(second) }];
        let mut first = Gathering::new(address(0), list(1), 1);
        first.step(empty(1));
        first.set_peers(&list(2));
        assert!(matches!(first.step(empty(2)), Step::Wait(_)));
        assert_eq!(first.step(empty(2)), Step::Found);
        let mut unlisted = Gathering::new(address(0), BTreeSet::new(), 1);
        assert!((0..3).all(|_| matches!(unlisted.step(Vec::new()), Step::Wait(_))));
    }

    #[test]
    fn invited_machine_joins_instead_of_creating_a_cluster() {
        let mut new = Gathering::new(address(4), [address(4)].into(), 1);
        new.step(Vec::new());
        new.invite(address(1));
        assert_eq!(new.others(), [address(1)]);
        assert!(matches!(new.reply(), Reply::Wait(_)), "its peers must create none either");
        assert!(matches!(new.step(vec![Reply::Wait("silent".into())]), Step::Wait(_)));
        assert_eq!(new.step(vec![Reply::Token("t".into())]), Step::Join("t".into()));
    }

    #[test]
    fn silence_and_other_lists_create_no_cluster() {
        let empty = |count| Reply::Empty { epoch: 7, peers: (0..count).map(address).collect() };
        for (reply, founds) in
            [(empty(2), true), (empty(3), false), (Reply::Wait(String::new()), false)]
        {
            let mut first = Gathering::new(address(0), (0..2).map(address).collect(), 1);
            assert!(matches!(first.step(vec![reply.clone()]), Step::Wait(_)));
            assert_eq!(first.step(vec![reply]) == Step::Found, founds);
        }
    }
}
