//! Builds the sample cluster state and configuration from which the fixtures in `tests/frames` are encoded.

use holdfast_schema::bucket::{BucketKey, ShardTable};
use holdfast_schema::cluster::*;
use holdfast_schema::config::*;
use holdfast_schema::format::Format;

use super::{Samples, covering_range, name, nth_wrapping, socket, values};

fn site() -> SiteSpec {
    let mut site = SiteSpec {
        name: "shop".into(),
        addresses: vec!["203.0.113.80".into()],
        hosts: vec!["*.example.org".into()],
        ..Default::default()
    };
    site.http.rules.push(RuleSpec { status: Some(403), ..Default::default() });
    site
}

impl Samples {
    pub(super) fn spec(&self) -> ClusterSpec {
        ClusterSpec {
            sites: Vec::from_iter((self.0 >= 12).then(site)).into(),
            lip_pool: vec!["10.99.0.0/28".parse().unwrap(), "2001:db8:9::/64".parse().unwrap()],
            lips_per_director: 3,
            session_copies: if self.0 < 9 { SessionCopies::Five } else { SessionCopies::All },
            listeners: self.listeners().into(),
            groups: self.groups(),
            owners: self.owners(),
        }
    }

    fn listeners(&self) -> Vec<ListenerSpec> {
        let (protocols, modes) = (self.protocols(), self.modes());
        let replicate = values(each!(self.0, ReplicateAfter {
            1 ReplicateAfter::Millis(_) => ReplicateAfter::Millis(1_500),
            1 ReplicateAfter::Never => ReplicateAfter::Never,
        }));
        let unknown = values(each!(self.0, UnknownSession {
            1 UnknownSession::Reset => UnknownSession::Reset,
            1 UnknownSession::Drop => UnknownSession::Drop,
        }));
        let new_udp = values(each!(self.0, NewUdp {
            1 NewUdp::Schedule => NewUdp::Schedule,
            1 NewUdp::Ask => NewUdp::Ask,
        }));
        let options = self.options();
        let lengths = [
            protocols.len(),
            modes.len(),
            replicate.len(),
            unknown.len(),
            new_udp.len(),
            options.len(),
        ];
        let listener = |n: usize| ListenerSpec {
            name: format!("l{n}"),
            vip: socket(n as u8).ip(),
            port: 80 + n as u16,
            protocol: nth_wrapping(&protocols, n).into(),
            mode: nth_wrapping(&modes, n),
            group: format!("g{n}"),
            replicate_after: nth_wrapping(&replicate, n),
            idle_timeout_ms: 900_000 + n as u32,
            // These two enum fields are adjacent. Give them different variant numbers, so that the encoded bytes
            // change if the fields are accidentally reordered.
            unknown_session: nth_wrapping(&unknown, n),
            new_udp: nth_wrapping(&new_udp, n + 1),
            options: nth_wrapping(&options, n),
            ..Default::default()
        };
        covering_range(lengths).map(listener).collect()
    }

    fn options(&self) -> Vec<ListenerOptions> {
        if self.0 < 3 {
            return vec![ListenerOptions::default()];
        }
        let tunnels = values(each!(self.0, Tunnel {
            3 Tunnel::Ipip => Tunnel::Ipip,
            3 Tunnel::Gre => Tunnel::Gre,
            3 Tunnel::Gue => Tunnel::Gue,
        }));
        let addresses = values(each!(self.0, ClientAddress {
            3 ClientAddress::None => ClientAddress::None,
            3 ClientAddress::Toa => ClientAddress::Toa,
            3 ClientAddress::ProxyV2 => ClientAddress::ProxyV2,
            4 ClientAddress::ProxyV1 => ClientAddress::ProxyV1,
        }));
        let option = |n: usize| ListenerOptions {
            fast_lane: n % 2 == 1,
            reset_dead_after_ms: n.is_multiple_of(2).then_some(30_000),
            tunnel: nth_wrapping(&tunnels, n),
            client_address: nth_wrapping(&addresses, n),
            mss: n.is_multiple_of(2).then_some(1_400),
            // The tagged layout encodes every key in the same way, so a few keys of different types suffice.
            ports: NumberSet::new([83..=83, 8_000..=8_100]).filter(|_| n == 3),
            retries: (n == 3).then_some(1),
            ..Default::default()
        };
        covering_range([tunnels.len(), addresses.len()]).map(option).collect()
    }

    fn groups(&self) -> Vec<GroupSpec> {
        let kinds = values(each!(self.0, CheckType {
            1 CheckType::None => CheckType::None,
            1 CheckType::Tcp => CheckType::Tcp,
            1 CheckType::Http => CheckType::Http,
            4 CheckType::Https => CheckType::Https,
            4 CheckType::Udp => CheckType::Udp,
            4 CheckType::Icmp => CheckType::Icmp,
            4 CheckType::Grpc => CheckType::Grpc,
            4 CheckType::Redis => CheckType::Redis,
            4 CheckType::Mysql => CheckType::Mysql,
            4 CheckType::Postgresql => CheckType::Postgresql,
            4 CheckType::Smtp => CheckType::Smtp,
            4 CheckType::Program => CheckType::Program,
        }));
        let check = |kind| match (kind, HealthCheck::new(kind)) {
            (CheckType::Tcp, new) => HealthCheck { port: Some(81), ..new },
            (CheckType::Http, new) => HealthCheck {
                port: Some(82),
                path: "/health".into(),
                host: Some("web".into()),
                ..new
            },
            (CheckType::Program, new) => HealthCheck { arguments: vec!["-q".into()], ..new },
            (_, new) => new,
        };
        let group = |(n, check): (usize, HealthCheck)| GroupSpec {
            name: format!("g{n}"),
            health: HealthSpec {
                check,
                interval_ms: 2_001,
                timeout_ms: 1_002,
                rise: 3,
                fall: 4,
                ..Default::default()
            },
            backends: vec![self.backend(n as u8), self.backend(n as u8 + 1)].into(),
            ..Default::default()
        };
        kinds.into_iter().map(check).enumerate().map(group).collect()
    }

    fn backend(&self, n: u8) -> BackendSpec {
        let (weight, draining) = (5 + u16::from(n), n % 2 == 1);
        BackendSpec {
            name: format!("b{n}"),
            address: socket(n),
            weight,
            draining,
            backup: self.0 >= 4 && n == 5,
            ..Default::default()
        }
    }

    pub(super) fn slot(&self) -> JoinSlot {
        JoinSlot { secret_hash: [6; 32], expires_at_s: 7 }
    }

    pub(super) fn outcomes(&self) -> Vec<ControlOutcome> {
        let codes = values(each!(self.0, RefusalCode {
            1 RefusalCode::NotFound => RefusalCode::NotFound,
            1 RefusalCode::Exists => RefusalCode::Exists,
            1 RefusalCode::RevisionConflict => RefusalCode::RevisionConflict,
            1 RefusalCode::Precondition => RefusalCode::Precondition,
            1 RefusalCode::Invalid => RefusalCode::Invalid,
            1 RefusalCode::NotAllowed => RefusalCode::NotAllowed,
            1 RefusalCode::Unsupported => RefusalCode::Unsupported,
        }));
        let refusal = |code| Refusal { code, message: "cause".into(), hint: "remedy".into() };
        let mut outcomes = values(each!(self.0, ControlOutcome {
            1 ControlOutcome::Done { .. } => {
                ControlOutcome::Done { revision: 1, membership_epoch: 2, number: Some(3) }
            },
            1 ControlOutcome::Refused(_) => ControlOutcome::Refused(refusal(codes[0])),
        }));
        outcomes.extend(codes[1..].iter().map(|code| ControlOutcome::Refused(refusal(*code))));
        outcomes
    }

    pub(super) fn members(&self) -> Vec<Member> {
        let states = values(each!(self.0, MemberState {
            1 MemberState::Joining => MemberState::Joining,
            1 MemberState::Active => MemberState::Active,
            1 MemberState::Draining => MemberState::Draining,
            1 MemberState::Drained => MemberState::Drained,
        }));
        let member = |(n, state): (u8, MemberState)| Member {
            id: DirectorId(u32::from(n)),
            name: format!("d{n}"),
            address: socket(n),
            replica: ReplicaId(u64::from(n) + 10),
            incarnation: u64::from(n) + 20,
            state,
            down: n % 2 == 0,
            unclean: n % 2 == 1,
            key_fingerprint: [n; 32],
            connected: vec![format!("10.{n}.0.0/16").parse().unwrap()],
        };
        (1..).zip(states).map(member).collect()
    }

    pub(super) fn cluster(&self) -> ClusterState {
        let (spec, members) = (self.spec(), self.members());
        let kinds = values(each!(self.0, PlannedKind {
            1 PlannedKind::Join => PlannedKind::Join,
            1 PlannedKind::Drain => PlannedKind::Drain,
            1 PlannedKind::Undrain => PlannedKind::Undrain,
        }));
        let planned = (30..).zip(kinds).map(|(n, kind)| PlannedChange {
            id: n,
            director: DirectorId(n as u32 + 10),
            kind,
        });
        let listener = |(n, spec): (u32, &ListenerSpec)| {
            (spec.name.clone(), Listener { id: ListenerId(n), spec: spec.clone() })
        };
        let backends = |n: u32, spec: &GroupSpec| {
            let backend = |(i, spec): (u32, &BackendSpec)| {
                (spec.name.clone(), Backend { id: BackendId(i), spec: spec.clone().into() })
            };
            (n * 10..).zip(&spec.backends).map(backend).collect()
        };
        let group = |(n, spec): (u32, &GroupSpec)| {
            let group = Group { id: GroupId(n), spec: spec.clone(), backends: backends(n, spec) };
            (spec.name.clone(), group)
        };
        let lip = |owner, quarantined| LipAssignment { owner, quarantined };
        ClusterState {
            cluster_id: "0123456789abcdef0123456789abcdef".into(),
            bucket_key: BucketKey(std::array::from_fn(|n| n as u8)),
            shards: ShardTable::spread(5),
            shard_count: 5,
            revision: 6,
            membership_epoch: 7,
            members: members.into_iter().map(|m| (m.id, m)).collect(),
            lips: [
                ("10.99.0.1".parse().unwrap(), lip(Some(DirectorId(1)), false)),
                ("10.99.0.2".parse().unwrap(), lip(None, true)),
            ]
            .into(),
            listeners: (40..).zip(&spec.listeners).map(listener).collect(),
            groups: (50..).zip(&spec.groups).map(group).collect(),
            spec,
            tokens: [("d8".into(), self.slot())].into(),
            planned: planned.collect(),
            next: NextIds {
                director: 60,
                replica: 61,
                listener: 62,
                group: 63,
                backend: 64,
                planned: 65,
            },
            ca_certificate: "certificate".into(),
            ca_key: "key".into(),
            requests: (70..).map(RequestId).zip(self.outcomes()).collect(),
            format: Format(self.0),
            control: self.control(),
            discovery: self.discovery(),
            proxies: self.proxies(),
            certificates: self.certificates(),
            pending: self.pending(),
            access: self.access(),
            services: self.services(),
            placement: self.placement(),
            extensions: self.extensions(),
        }
    }

    fn proxy(&self) -> Proxy {
        let drain = Some(ProxyDrain { timeout_ms: 90, with_director: true });
        Proxy { address: socket(9), status_port: 91, key_fingerprint: [92; 32], drain }
    }

    fn proxies(&self) -> Proxies {
        if self.0 < 5 {
            return Proxies::default();
        }
        Proxies {
            enrolled: [("p1".into(), self.proxy())].into(),
            tokens: [("p2".into(), self.slot())].into(),
        }
    }

    /// Every change of the proxies.
    pub(super) fn proxy_commands(&self) -> Vec<(&'static str, ProxyCommand)> {
        let (name, force) = (|| "p1".to_owned(), || Some("why".to_owned()));
        each!(self.0, ProxyCommand {
            5 ProxyCommand::IssueToken { .. } => {
                ProxyCommand::IssueToken { name: name(), slot: self.slot(), now_s: 93 }
            },
            5 ProxyCommand::Enrol { .. } => {
                ProxyCommand::Enrol { name: name(), secret_hash: [94; 32], proxy: self.proxy() }
            },
            5 ProxyCommand::SetDrain { .. } => {
                ProxyCommand::SetDrain { name: name(), drain: self.proxy().drain, force: force() }
            },
            5 ProxyCommand::Remove { .. } => ProxyCommand::Remove { name: name(), force: force() },
        })
    }

    pub(super) fn source_state(&self) -> SourceState {
        let backend =
            DiscoveredBackend { weight: Some(2), backup: false, vanished: true, unlisted: false };
        SourceState {
            backends: [(socket(1), backend)].into(),
            error: Some("cause".into()),
            left_out: 3,
            left_out_reasons: vec!["reason".into()],
        }
    }

    fn discovery(&self) -> Discovery {
        if self.0 < 4 {
            return Discovery::default();
        }
        Discovery {
            version: 80,
            groups: [("g0".into(), [("s".into(), self.source_state())].into())].into(),
        }
    }

    fn control(&self) -> ControlFormation {
        match self.0 {
            1 => ControlFormation::default(),
            _ => ControlFormation { generation: 2, first: 3, seats: [(DirectorId(4), 5)].into() },
        }
    }
}
