//! Builds the sample values from which the fixtures in `tests/frames` are encoded. The samples cover every enum
//! variant. Neighbouring fields have different values, so that the tests detect a swap of two fields.
//!
//! The samples list every field of a struct, and use [`each!`] to list every variant of an enum. After a field or
//! variant is added, this file therefore does not compile until it has a sample value for the addition.

use std::net::SocketAddr;

use holdfast_schema::cluster::*;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::format::Format;
use holdfast_schema::session::*;

use super::Frame;
use crate::codec::Kind;
use crate::codec::compact::CompactRegister;
use crate::codec::disk::*;
use crate::codec::wire::*;

/// Lists a named sample value for each variant of an enum that exists in `$format`. In the macro's input, each variant
/// is preceded by the number of the format that introduced it. Omitting a variant is a compile error.
macro_rules! each {
    ($format:expr, $enum:ident { $($since:literal $pattern:pat => $value:expr,)+ }) => {{
        let known = |value: &$enum| match value { $($pattern => $since <= $format,)+ };
        let mut all: Vec<(&'static str, $enum)> = vec![$({
            let value = $value;
            assert!(matches!(value, $pattern), "the value does not match its pattern");
            (name(stringify!($pattern)), value)
        }),+];
        all.retain(|(_, value)| known(value));
        all
    }};
}

/// Extracts the variant name from a pattern: `Miss` from `Request::Miss { .. }`.
fn name(pattern: &'static str) -> &'static str {
    let last_segment = pattern.rsplit("::").next().unwrap_or(pattern);
    last_segment.split(|c: char| !c.is_alphanumeric()).next().unwrap_or(last_segment)
}

fn values<T>(named: Vec<(&'static str, T)>) -> Vec<T> {
    named.into_iter().map(|(_, value)| value).collect()
}

/// Returns an index range that covers the longest of several lists, so that every value of every list is used.
fn covering_range<const N: usize>(lengths: [usize; N]) -> std::ops::Range<usize> {
    0..lengths.into_iter().max().unwrap_or_default()
}

fn nth_wrapping<T: Clone>(list: &[T], n: usize) -> T {
    list[n % list.len()].clone()
}

fn socket(n: u8) -> SocketAddr {
    match n % 2 {
        0 => SocketAddr::from(([10, 20, 30, n], 7_000 + u16::from(n))),
        _ => SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(n)], 8_000 + u16::from(n))),
    }
}

mod access;
pub(crate) mod certificates;
mod cluster;
mod datagrams;
mod extensions;
mod placement;
mod revisions;
mod services;

/// Generates sample values. The field is a format number, and the samples use only what exists in that format.
pub struct Samples(pub u16);

impl Samples {
    /// All frame kinds in this format.
    pub fn kinds(&self) -> Vec<Kind> {
        values(each!(self.0, Kind {
            1 Kind::RaftBatch => Kind::RaftBatch,
            1 Kind::Forward => Kind::Forward,
            1 Kind::NodeMessage => Kind::NodeMessage,
            1 Kind::Request => Kind::Request,
            1 Kind::Response => Kind::Response,
            1 Kind::SnapshotHeader => Kind::SnapshotHeader,
            1 Kind::JoinAsk => Kind::JoinAsk,
            1 Kind::JoinAnswer => Kind::JoinAnswer,
            1 Kind::Register => Kind::Register,
            1 Kind::Registration => Kind::Registration,
            1 Kind::ShardEntry => Kind::ShardEntry,
            1 Kind::ChangeBatch => Kind::ChangeBatch,
            1 Kind::ControlEntry => Kind::ControlEntry,
            1 Kind::StoredSession => Kind::StoredSession,
            1 Kind::ShardMeta => Kind::ShardMeta,
            1 Kind::ControlRecord => Kind::ControlRecord,
            1 Kind::GroupMeta => Kind::GroupMeta,
            1 Kind::Identity => Kind::Identity,
            1 Kind::MachineImage => Kind::MachineImage,
            1 Kind::Tombs => Kind::Tombs,
            6 Kind::StoredRevision => Kind::StoredRevision,
            9 Kind::Subscriptions => Kind::Subscriptions,
            9 Kind::Lookups => Kind::Lookups,
            9 Kind::Replies => Kind::Replies,
            9 Kind::CompactRegister => Kind::CompactRegister,
            11 Kind::Datagram => Kind::Datagram,
        }))
    }

    /// The sample frames of one kind.
    pub fn frames(&self, kind: Kind) -> Vec<Frame> {
        fn one<T: super::Value>(value: T) -> Vec<Frame> {
            vec![Frame::new("all", value)]
        }
        fn all<T: super::Value>(named: Vec<(&'static str, T)>) -> Vec<Frame> {
            named.into_iter().map(|(name, value)| Frame::new(name, value)).collect()
        }
        match kind {
            Kind::RaftBatch => {
                one(RaftBatch { messages: vec![self.envelope(1), self.envelope(2)] })
            }
            Kind::Forward => one(Forward { shard: 3, batch: vec![4, 5] }),
            Kind::NodeMessage => one(NodeMessage { body: vec![6, 7, 8] }),
            Kind::Request => all(self.requests()),
            Kind::Response => all(self.responses()),
            Kind::SnapshotHeader => one(SnapshotHeader {
                address: self.envelope(3).address,
                message: vec![9, 10],
                length: 11,
            }),
            Kind::JoinAsk => one(self.join_request()),
            Kind::JoinAnswer => all(self.join_answers()),
            Kind::Register => one(self.register()),
            Kind::CompactRegister => one(CompactRegister(self.register())),
            Kind::Datagram => all(self.datagrams()),
            Kind::Registration => {
                one(Registration { duplicates: self.sessions(), resync: Some(5) })
            }
            Kind::ShardEntry => {
                one(ShardEntry { elapsed_ms: 12, batches: vec![vec![13], vec![14, 15]] })
            }
            Kind::ChangeBatch => one(ChangeBatch { changes: values(self.changes()) }),
            Kind::ControlEntry => {
                let commands = self.commands().into_iter();
                let mut frames: Vec<_> = commands
                    .map(|(name, command)| {
                        let proposal = Box::new(self.proposal(command));
                        Frame::new(name, ControlEntry::Command(proposal))
                    })
                    .collect();
                frames.extend(all(self.entries()));
                frames
            }
            Kind::StoredSession => {
                let record = nth_wrapping(&self.sessions(), 0);
                let watchers =
                    crate::codec::subscription::Watchers(if self.0 < 9 { 0 } else { 19 });
                one(StoredSession {
                    record,
                    created_ms: -16,
                    client_ms: 17,
                    backend_ms: 18,
                    watchers,
                })
            }
            Kind::Subscriptions => one(self.subscriptions()),
            Kind::Lookups => one(Lookups {
                lookups: vec![Lookup { id: 2, key: self.key(3), shard: 4, confirm: true }],
            }),
            Kind::Replies => {
                one(Replies { replies: (5..8).zip(values(self.responses())).collect() })
            }
            Kind::ShardMeta => one(ShardMeta { clock_ms: 19 }),
            Kind::ControlRecord => one(ControlRecord {
                cluster: self.cluster(),
                shards: vec![
                    ShardGeneration { generation: 1, first_voter: ReplicaId(2) },
                    ShardGeneration { generation: 3, first_voter: ReplicaId(4) },
                ],
                forced: vec![ForcedOperation {
                    revision: 5,
                    membership_epoch: 6,
                    operation: "remove d4".into(),
                    reason: "its machine burnt".into(),
                }],
            }),
            Kind::GroupMeta => one(GroupMeta {
                generation: 20,
                replica: 21,
                applied: 22,
                applied_term: 23,
                conf_state: vec![24, 25],
            }),
            Kind::Identity => one(Identity {
                cluster_id: "0123456789abcdef0123456789abcdef".into(),
                name: "d2".into(),
                director: DirectorId(2),
                replica: ReplicaId(3),
                incarnation: 4,
                boot_id: "boot".into(),
                clean: true,
                damaged: false,
                durable: true,
                chain_pem: "chain".into(),
                key_pem: "key".into(),
                generations: vec![5, 6],
                cluster: Some(Box::new(self.cluster())),
            }),
            Kind::MachineImage => {
                one(MachineImage { records: vec![(vec![26], vec![27, 28]), (vec![29], vec![])] })
            }
            Kind::StoredRevision => all(self.stored_revisions()),
            Kind::Tombs => {
                let tombstone =
                    |n| Tombstone { incarnation: self.incarnation(n), flags: SessionFlags(0x2f) };
                one(Tombs { tombstones: vec![tombstone(1), tombstone(2)] })
            }
        }
    }

    fn register(&self) -> Register {
        Register {
            epoch: 1,
            incarnation: 2,
            sequence: 3,
            synced_from: Some(4),
            records: self.sessions(),
        }
    }

    fn envelope(&self, n: u8) -> RaftEnvelope {
        let address = Address {
            group: 100 + u16::from(n),
            generation: 200 + u32::from(n),
            from: 300 + u64::from(n),
            to: 400 + u64::from(n),
        };
        RaftEnvelope { address, message: vec![n, n + 1] }
    }

    fn requests(&self) -> Vec<(&'static str, Request)> {
        // Use the last command, because it needs the newest layout.
        let command = values(self.commands()).pop().expect("there are commands");
        each!(self.0, Request {
            1 Request::Miss { .. } => Request::Miss { key: self.key(1), shard: 2 },
            1 Request::Control(_) => Request::Control(Box::new(self.proposal(command))),
            1 Request::Barrier { .. } => Request::Barrier { shards: vec![3, 4] },
            1 Request::Applied => Request::Applied,
            1 Request::Forms => Request::Forms,
            10 Request::Log => Request::Log,
            1 Request::Join(_) => Request::Join(Box::new(self.join_request())),
            1 Request::Node { .. } => Request::Node { body: vec![5, 6] },
        })
    }

    fn responses(&self) -> Vec<(&'static str, Response)> {
        let (outcome, join) =
            (nth_wrapping(&self.outcomes(), 0), nth_wrapping(&values(self.join_answers()), 0));
        let form =
            ReplicaConfig { generation: 1, applied: 2, voters: vec![3, 4], outgoing: vec![5] };
        each!(self.0, Response {
            1 Response::Found(_) => Response::Found(Box::new(nth_wrapping(&self.sessions(), 1))),
            1 Response::No { .. } => Response::No { as_leader: true, as_witness: false },
            1 Response::DontKnow => Response::DontKnow,
            1 Response::Outcome(_) => Response::Outcome(outcome),
            1 Response::NotLeader(_) => Response::NotLeader(Some(DirectorId(6))),
            1 Response::Barrier(_) => Response::Barrier(vec![7, 8]),
            1 Response::Applied(_) => Response::Applied(vec![9, 10]),
            1 Response::Forms(_) => Response::Forms(vec![form]),
            10 Response::Log { .. } => self.log_response(),
            1 Response::Join(_) => Response::Join(Box::new(join)),
            1 Response::Node { .. } => Response::Node { body: vec![11, 12] },
            1 Response::Failed(_) => Response::Failed("it went wrong".into()),
        })
    }

    fn join_request(&self) -> JoinAsk {
        JoinAsk {
            request: RequestId(1 << 100 | 2),
            name: "d7".into(),
            secret: std::array::from_fn(|n| n as u8),
            address: socket(3),
            signing_request: vec![4, 5],
            connected: vec!["10.1.0.0/16".parse().unwrap(), "2001:db8::/32".parse().unwrap()],
            hops: 6,
        }
    }

    fn join_answers(&self) -> Vec<(&'static str, JoinAnswer)> {
        each!(self.0, JoinAnswer {
            1 JoinAnswer::Welcome { .. } => JoinAnswer::Welcome {
                director: DirectorId(7),
                chain_pem: "chain".into(),
                cluster: Box::new(self.cluster()),
                generations: vec![8, 9],
            },
            1 JoinAnswer::Refused(_) => JoinAnswer::Refused("no".into()),
            1 JoinAnswer::Again(_) => JoinAnswer::Again("shortly".into()),
        })
    }

    fn proposal(&self, command: ControlCommand) -> Proposal {
        Proposal { request: RequestId(3 << 90 | 4), command, incarnation: 5 }
    }

    /// Samples of the control group's log entries, except for commands. Each command has its own sample frame.
    fn entries(&self) -> Vec<(&'static str, ControlEntry)> {
        let command = nth_wrapping(&values(self.commands()), 0);
        let mut entries = each!(self.0, ControlEntry {
            1 ControlEntry::Command(_) => ControlEntry::Command(Box::new(self.proposal(command))),
            1 ControlEntry::Reform { .. } => {
                ControlEntry::Reform { shard: 6, old_generation: 7, voter: DirectorId(8) }
            },
        });
        entries.retain(|(_, entry)| !matches!(entry, ControlEntry::Command(_)));
        let names = ["IssueProxyToken", "EnrolProxy", "SetProxyDrain", "RemoveProxy"];
        for (name, (_, command)) in names.into_iter().zip(self.proxy_commands()) {
            let proposal = self.proposal(ControlCommand::Proxy(command));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, change) in self.certificate_changes() {
            let proposal = self.proposal(ControlCommand::Certificates(Box::new(change)));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, command) in self.revision_commands() {
            let proposal = self.proposal(ControlCommand::Revision(command));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, edit) in self.edits() {
            let proposal = self.proposal(ControlCommand::Revision(self.edit_command(edit)));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, (_, command)) in
            ["AddToken", "RemoveToken"].into_iter().zip(self.access_commands())
        {
            let proposal = self.proposal(ControlCommand::Access(command));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, command) in self.placement_commands() {
            let proposal = self.proposal(ControlCommand::Placement(command));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, command) in self.extension_commands() {
            let proposal = self.proposal(ControlCommand::Extension(command));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        for (name, command) in self.service_commands() {
            let proposal = self.proposal(ControlCommand::Service(command));
            entries.push((name, ControlEntry::Command(Box::new(proposal))));
        }
        entries
    }

    /// Every command, by name.
    pub fn commands(&self) -> Vec<(&'static str, ControlCommand)> {
        let (kind, state) = (PlannedKind::Drain, MemberState::Draining);
        let connected = vec!["10.2.0.0/16".parse().unwrap()];
        each!(self.0, ControlCommand {
            1 ControlCommand::Configure { .. } => ControlCommand::Configure {
                expected: 1,
                spec: Box::new(self.spec()),
                force: Some("why".into()),
            },
            1 ControlCommand::IssueToken { .. } => {
                ControlCommand::IssueToken { name: "d8".into(), slot: self.slot(), now_s: 2 }
            },
            1 ControlCommand::Join { .. } => ControlCommand::Join {
                name: "d9".into(),
                secret_hash: [3; 32],
                address: socket(4),
                key_fingerprint: [5; 32],
                connected: connected.clone(),
            },
            1 ControlCommand::Started { .. } => ControlCommand::Started {
                director: DirectorId(6),
                address: socket(7),
                unclean: true,
                amnesiac: false,
                connected: connected.clone(),
            },
            1 ControlCommand::SetDown { .. } => {
                ControlCommand::SetDown { director: DirectorId(8), incarnation: 9, down: true }
            },
            1 ControlCommand::SetState { .. } => {
                ControlCommand::SetState { director: DirectorId(10), state, force: Some("so".into()) }
            },
            1 ControlCommand::BeginPlanned { .. } => {
                ControlCommand::BeginPlanned { director: DirectorId(11), kind }
            },
            1 ControlCommand::EndPlanned { .. } => ControlCommand::EndPlanned { id: 12 },
            1 ControlCommand::Remove { .. } => {
                ControlCommand::Remove { director: DirectorId(13), force: None }
            },
            1 ControlCommand::ReleaseLip { .. } => {
                ControlCommand::ReleaseLip { lip: "10.99.0.3".parse().unwrap() }
            },
            1 ControlCommand::Proceed { .. } => ControlCommand::Proceed {
                director: DirectorId(14),
                from: MemberState::Draining,
                to: MemberState::Drained,
            },
            2 ControlCommand::RaiseFormat { .. } => ControlCommand::RaiseFormat { to: Format(15), next_director: 18 },
            2 ControlCommand::TakeSeat { .. } => ControlCommand::TakeSeat { director: DirectorId(16), seat: 17 },
            2 ControlCommand::ReplaceAuthority { .. } => ControlCommand::ReplaceAuthority { certificate: "c".into(), key: "k".into() },
            4 ControlCommand::Discover { .. } => ControlCommand::Discover {
                revision: 19,
                version: 20,
                updates: vec![SourceUpdate { group: "g0".into(), source: "s".into(), state: self.source_state() }],
            },
            5 ControlCommand::Certificates(_) => {
                ControlCommand::Certificates(Box::new(CertificateChange::Remove { name: "c9".into() }))
            },
            5 ControlCommand::Proxy(_) => {
                ControlCommand::Proxy(ProxyCommand::Remove { name: "p9".into(), force: None })
            },
            6 ControlCommand::Revision(_) => {
                ControlCommand::Revision(RevisionCommand::Countdown { revision: 21, remaining_ms: 22, failure: None })
            },
            7 ControlCommand::Access(_) => ControlCommand::Access(AccessCommand::Remove { name: "t9".into() }),
            8 ControlCommand::Service(_) => ControlCommand::Service(ServiceCommand::Retire([].into())),
            9 ControlCommand::Placement(_) => {
                ControlCommand::Placement(PlacementCommand::Assign { expected: 23, replicas: self.placement().replicas })
            },
            10 ControlCommand::Extension(_) => ControlCommand::Extension(ExtensionCommand::CountDown([].into())),
        })
    }

    fn changes(&self) -> Vec<(&'static str, SessionChange)> {
        let half = |n| DirectionState { age_ms: n, seq: n + 1, ack: n + 2 };
        each!(self.0, SessionChange {
            1 SessionChange::Create(_) => SessionChange::Create(nth_wrapping(&self.sessions(), 0)),
            1 SessionChange::Update(_) => SessionChange::Update(SessionUpdate {
                key: self.key(1),
                incarnation: self.incarnation(2),
                from: DirectorId(3),
                owner: DirectorId(4),
                flags: SessionFlags(0x55),
                client: Some(half(5)),
                backend_seen: None,
            }),
            1 SessionChange::Expire { .. } => SessionChange::Expire {
                key: self.key(8),
                incarnation: self.incarnation(9),
                last_seen_ms: 10,
            },
            9 SessionChange::Hold { .. } => SessionChange::Hold { key: self.key(11), director: DirectorId(12), holds: true },
        })
    }

    fn key(&self, n: u8) -> FlowKey {
        let protocols = self.protocols();
        FlowKey::new(nth_wrapping(&protocols, usize::from(n)), socket(n), socket(n + 2))
    }

    fn incarnation(&self, n: u32) -> Incarnation {
        let (creator, counter) = (DirectorId(n + 1), u64::from(n) + 2);
        Incarnation { stamp: u64::from(n), creator, counter, isn: n + 3 }
    }

    /// Returns sample sessions: at least one for each protocol and each forwarding mode.
    fn sessions(&self) -> Vec<SessionRecord> {
        let modes = self.modes();
        let session = |n: usize| {
            let i = 100 * (n as u32 + 1);
            SessionRecord {
                key: self.key(n as u8),
                reply: self.key(n as u8 + 10),
                incarnation: self.incarnation(i),
                generation: i + 4,
                listener: ListenerId(i + 5),
                backend: BackendId(i + 6),
                mode: nth_wrapping(&modes, n),
                owner: DirectorId(i + 7),
                flags: SessionFlags(i as u16 + 8),
                created_age_ms: i + 9,
                idle_timeout_ms: i + 10,
                isn_delta: i + 11,
                cookie_options: i + 12,
                client: DirectionState { age_ms: i + 13, seq: i + 14, ack: i + 15 },
                backend_seen: DirectionState { age_ms: i + 16, seq: i + 17, ack: i + 18 },
            }
        };
        covering_range([modes.len(), self.protocols().len()]).map(session).collect()
    }

    fn protocols(&self) -> Vec<Protocol> {
        values(each!(self.0, Protocol {
            1 Protocol::Tcp => Protocol::Tcp,
            1 Protocol::Udp => Protocol::Udp,
        }))
    }

    fn modes(&self) -> Vec<ForwardingMode> {
        values(each!(self.0, ForwardingMode {
            1 ForwardingMode::FullNat => ForwardingMode::FullNat,
            1 ForwardingMode::Dnat => ForwardingMode::Dnat,
            1 ForwardingMode::DsrL2 => ForwardingMode::DsrL2,
            1 ForwardingMode::DsrTunnel => ForwardingMode::DsrTunnel,
        }))
    }
}
