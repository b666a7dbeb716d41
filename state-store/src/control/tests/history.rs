//! Checks that the control group's commands have the same effect in every software release, for a given format.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{
    Cause, CertificateChange, ClusterSecret, ClusterState, DiscoveredBackend, ExtensionCommand,
    NewRevision, PlacementCommand, PlannedKind, ProxyCommand, ProxyDrain, RevisionCommand,
    SourceState, SourceUpdate, StorageKeyId,
};
use holdfast_schema::config::HealthCheck;
use holdfast_schema::config::{CheckType, ListenerProtocol, NumberSet, RuleSpec, Value};
use holdfast_schema::format::Format;
use raft::eraftpb::Entry;

use super::*;
use crate::codec;
use crate::codec::frames::history::{Checksum, SplitMix64, compare};
use crate::codec::frames::values::Samples;
use crate::codec::wire::Response;
use crate::history::History;
use crate::sealing::Sealing;
use crate::store::machines::records_with_history;

/// The number of random log entries that the test applies for each format.
const ENTRIES: usize = 6_000;

fn director(rng: &mut SplitMix64, cluster: &ClusterState) -> DirectorId {
    let known: Vec<_> = cluster.members.keys().copied().collect();
    if rng.once_in(12) { DirectorId(rng.below(40) as u32) } else { rng.pick(&known) }
}

fn reason(rng: &mut SplitMix64) -> Option<String> {
    rng.once_in(3).then(|| format!("reason {}", rng.below(9)))
}

fn prefixes(rng: &mut SplitMix64, n: u8) -> Vec<Prefix> {
    let odd = ["10.99.0.0/30", "203.0.113.0/24", "10.9.0.0/24", "2001:db8::/32"];
    let mut prefixes = connected(n);
    if rng.once_in(6) {
        prefixes.push(rng.pick(&odd).parse().unwrap());
    }
    prefixes
}

const MODES: [ForwardingMode; 4] = [
    ForwardingMode::FullNat,
    ForwardingMode::Dnat,
    ForwardingMode::DsrL2,
    ForwardingMode::DsrTunnel,
];

/// Starts from a valid configuration and makes a few random changes, some of which make the configuration invalid.
fn configuration(rng: &mut SplitMix64) -> ClusterSpec {
    let mut spec = spec();
    let names = ["web", "db", "mail", "b1", "", "no name", "a.b"];
    let pools = ["10.99.0.0/28", "10.99.0.0/26", "10.99.0.32/27", "10.99.0.0/29", "10.0.2.0/28"];
    let odd_pools = ["224.0.0.0/28", "2001:db8::/124", "10.99.0.8/29", "0.0.0.0/30"];
    let vips = ["203.0.113.10", "203.0.113.11", "203.0.113.12"];
    let odd_vips = ["10.99.0.3", "2001:db8::1", "224.0.0.5", "127.0.0.1", "10.0.3.9", "0.0.0.1"];
    let millis = [0, 1, 50, 99, 100, 1_000, 3_000, 60_000, 700_000_000];
    for _ in 0..rng.below(5) {
        let listener = rng.below(spec.listeners.len() as u64) as usize;
        let group = rng.below(spec.groups.len() as u64) as usize;
        let (front, back) = (&mut spec.listeners[listener], &mut spec.groups[group]);
        match rng.below(30) {
            0 => spec.lip_pool = vec![rng.pick(&pools).parse().unwrap()],
            1 => spec.lip_pool.push(rng.pick(&pools).parse().unwrap()),
            2 if rng.once_in(3) => spec.lip_pool.push(rng.pick(&odd_pools).parse().unwrap()),
            3 => spec.lips_per_director = rng.pick(&[1, 1, 2, 3, 0, 65]),
            4 | 5 => {
                let mut another = front.clone();
                another.port = 81 + rng.below(5) as u16;
                another.name = format!("l{}", rng.below(6));
                spec.listeners.push(another);
            }
            6 | 7 => {
                let mut another = back.clone();
                another.name = rng.pick(&names).into();
                spec.groups.push(another);
            }
            8 => front.name = rng.pick(&names).into(),
            9 => front.vip = rng.pick(&vips).parse().unwrap(),
            10 => front.vip = rng.pick(&odd_vips).parse().unwrap(),
            11 => front.port = rng.pick(&[0, 80, 81, 443]),
            12 => front.protocol = rng.pick(&[Protocol::Tcp, Protocol::Udp]).into(),
            13 => front.mode = rng.pick(&MODES),
            14 => front.group = rng.pick(&names).into(),
            15 => front.replicate_after = ReplicateAfter::Millis(rng.pick(&millis)),
            16 => front.replicate_after = ReplicateAfter::Never,
            17 => front.idle_timeout_ms = rng.pick(&millis),
            18 => front.unknown_session = UnknownSession::Drop,
            19 => front.new_udp = NewUdp::Ask,
            20 => back.name = rng.pick(&names).into(),
            21 => back.health.check = HealthCheck::new(CheckType::None),
            22 => {
                back.health.check =
                    HealthCheck { port: rng.pick(&[None, Some(0), Some(81)]), ..Default::default() }
            }
            23 => {
                back.health.check = HealthCheck {
                    port: rng.pick(&[None, Some(0), Some(82)]),
                    path: rng.pick(&["/", "/health", "health", "/a b", "/\n"]).into(),
                    host: rng.pick(&[
                        None,
                        Some("web".into()),
                        Some("".into()),
                        Some("a b".into()),
                    ]),
                    status: rng
                        .pick(&[None, Some(200), Some(99), Some(600)])
                        .map(NumberSet::single),
                    ..HealthCheck::new(CheckType::Http)
                }
            }
            24 => back.health.interval_ms = rng.pick(&millis),
            25 => back.health.timeout_ms = rng.pick(&millis),
            26 => {
                (back.health.rise, back.health.fall) = rng.pick(&[(1, 1), (5, 7), (0, 3), (3, 101)])
            }
            27 | 28 => {
                let n = rng.below(9) as u8;
                back.backends.push(BackendSpec {
                    name: format!("b{n}"),
                    address: SocketAddr::from(([10, 9, 0, n], 80 * u16::from(n % 4))),
                    weight: rng.pick(&[0, 1, 7, 1_000, 1_001]),
                    draining: rng.once_in(2),
                    ..Default::default()
                });
            }
            _ => {
                let backend = rng.below(back.backends.len() as u64 + 1) as usize;
                back.backends.truncate(backend);
            }
        }
    }
    spec
}

/// Adds a discovery source to most groups, if the format allows it.
fn with_sources(mut spec: ClusterSpec, rng: &mut SplitMix64, format: Format) -> ClusterSpec {
    for group in spec.groups.iter_mut().filter(|_| format >= Format::FOURTH) {
        let mut source = super::discovery::source();
        (source.weight, source.backup, source.draining) =
            (rng.pick(&[1, 100]), rng.once_in(3), rng.once_in(3));
        group.discovery.extend((!rng.once_in(5)).then_some(source));
    }
    spec
}

/// Makes some listeners `https` listeners, if the format allows it.
fn with_proxied_listeners(
    mut spec: ClusterSpec,
    rng: &mut SplitMix64,
    format: Format,
) -> ClusterSpec {
    for listener in spec.listeners.iter_mut().filter(|_| format >= Format::FIFTH) {
        if !rng.once_in(3) {
            listener.protocol = ListenerProtocol::Https;
            listener.options.http.gzip = true;
            listener.options.backend_port = Some(8_080);
        }
    }
    spec
}

fn proxy_command(rng: &mut SplitMix64) -> ProxyCommand {
    let n = rng.below(3) as u8 + 1;
    let name = format!("p{n}");
    match rng.below(7) {
        0 | 1 => {
            let slot = JoinSlot { secret_hash: [n; 32], expires_at_s: 100 + rng.below(50) };
            ProxyCommand::IssueToken { name, slot, now_s: rng.below(120) }
        }
        2 | 3 => {
            let proxy = super::proxies::proxy(rng.pick(&[n, n, n, 1]));
            ProxyCommand::Enrol { name, secret_hash: [rng.pick(&[n, n, n, 0]); 32], proxy }
        }
        4 | 5 => {
            let drain = ProxyDrain { timeout_ms: 1_000, with_director: rng.once_in(2) };
            let drain = rng.once_in(2).then_some(drain);
            ProxyCommand::SetDrain { name, drain, force: reason(rng) }
        }
        _ => ProxyCommand::Remove { name, force: reason(rng) },
    }
}

fn revision_command(rng: &mut SplitMix64, cluster: &ClusterState) -> RevisionCommand {
    let revision = cluster.revision - u64::from(rng.once_in(10));
    let to = revision.saturating_sub(1);
    match rng.below(5) {
        0 => RevisionCommand::Confirm { revision, author: super::revisions::author() },
        1 => {
            let remaining_ms = rng.below(9_000) as u32;
            RevisionCommand::Countdown { revision, remaining_ms, failure: reason(rng) }
        }
        _ => RevisionCommand::Create(Box::new(NewRevision {
            cause: rng.pick(&[
                Cause::Change,
                Cause::Rollback { to },
                Cause::AutomaticRollback { to },
            ]),
            force: reason(rng),
            confirm_within_ms: rng.once_in(3).then_some(5_000),
            ..super::revisions::change(revision, configuration(rng))
        })),
    }
}

pub(super) fn source_update(rng: &mut SplitMix64) -> SourceUpdate {
    let mut state = SourceState::default();
    for _ in 0..rng.below(5) {
        let (weight, backup, vanished) =
            (rng.pick(&[None, Some(7)]), rng.once_in(3), rng.once_in(3));
        state.backends.insert(
            address(rng.below(6) as u8),
            DiscoveredBackend { weight, backup, vanished, unlisted: false },
        );
    }
    SourceUpdate { group: rng.pick(&["web", "web", "db"]).into(), source: "app".into(), state }
}

/// Generates a random command of the variant called `name`. Every new [`ControlCommand`] variant needs a case here.
fn draw(name: &str, rng: &mut SplitMix64, cluster: &ClusterState) -> ControlCommand {
    let n = rng.below(9) as u8 + 1;
    let states =
        [MemberState::Joining, MemberState::Active, MemberState::Draining, MemberState::Drained];
    match name {
        "Configure" => ControlCommand::Configure {
            expected: cluster.revision - u64::from(rng.once_in(10)),
            spec: Box::new({
                let spec = with_sources(configuration(rng), rng, cluster.format);
                with_proxied_listeners(spec, rng, cluster.format)
            }),
            force: reason(rng),
        },
        "Discover" => ControlCommand::Discover {
            revision: cluster.revision - u64::from(rng.once_in(10)),
            version: cluster.discovery.version + u64::from(rng.once_in(10)),
            updates: (0..=rng.below(2)).map(|_| source_update(rng)).collect(),
        },
        "IssueToken" => ControlCommand::IssueToken {
            name: rng.pick(&[
                format!("d{n}"),
                format!("d{n}"),
                format!("d{n}"),
                "d 1".into(),
                "".into(),
            ]),
            slot: JoinSlot { secret_hash: [n; 32], expires_at_s: 100 + rng.below(50) },
            now_s: rng.below(120),
        },
        "Join" => {
            let open: Vec<_> =
                cluster.tokens.keys().filter_map(|name| name[1..].parse().ok()).collect();
            let n = if open.is_empty() || rng.once_in(6) { n } else { rng.pick(&open) };
            ControlCommand::Join {
                name: format!("d{n}"),
                secret_hash: [if rng.once_in(9) { 0 } else { n }; 32],
                address: address(if rng.once_in(9) { 1 } else { n }),
                key_fingerprint: [if rng.once_in(9) { 1 } else { n }; 32],
                connected: prefixes(rng, n),
            }
        }
        "Started" => {
            let director = director(rng, cluster);
            ControlCommand::Started {
                director,
                address: address(if rng.once_in(9) { n } else { director.0 as u8 }),
                unclean: rng.once_in(2),
                amnesiac: rng.once_in(3),
                connected: prefixes(rng, director.0 as u8),
            }
        }
        "SetDown" => {
            let director = director(rng, cluster);
            let incarnation = cluster.members.get(&director).map_or(1, |m| m.incarnation);
            let incarnation = incarnation - u64::from(rng.once_in(5));
            ControlCommand::SetDown { director, incarnation, down: rng.once_in(2) }
        }
        "SetState" => ControlCommand::SetState {
            director: director(rng, cluster),
            state: rng.pick(&states),
            force: reason(rng),
        },
        "BeginPlanned" => ControlCommand::BeginPlanned {
            director: director(rng, cluster),
            kind: rng.pick(&[PlannedKind::Join, PlannedKind::Drain, PlannedKind::Undrain]),
        },
        "EndPlanned" => {
            ControlCommand::EndPlanned { id: cluster.next.planned.saturating_sub(rng.below(6)) }
        }
        "Remove" if cluster.members.len() < 4 => draw("Join", rng, cluster),
        "Remove" => ControlCommand::Remove { director: director(rng, cluster), force: reason(rng) },
        "ReleaseLip" => {
            let lips: Vec<_> = cluster.lips.keys().copied().collect();
            let known = !lips.is_empty() && !rng.once_in(8);
            let lip = if known { rng.pick(&lips) } else { "10.99.0.77".parse().unwrap() };
            ControlCommand::ReleaseLip { lip }
        }
        "Proceed" => ControlCommand::Proceed {
            director: director(rng, cluster),
            from: rng.pick(&states),
            to: rng.pick(&states),
        },
        "RaiseFormat" => {
            ControlCommand::RaiseFormat { to: Format(rng.below(3) as u16), next_director: 1 }
        }
        "TakeSeat" => {
            ControlCommand::TakeSeat { director: director(rng, cluster), seat: rng.below(9) as u32 }
        }
        "ReplaceAuthority" => {
            ControlCommand::ReplaceAuthority { certificate: format!("c{n}"), key: format!("k{n}") }
        }
        "Revision" if cluster.format >= Format::SEVENTH && rng.once_in(2) => {
            let validated = cluster.revision - u64::from(rng.once_in(10));
            super::edits::command(super::edits::draw(rng), None, Some(validated))
        }
        "Placement" => ControlCommand::Placement(match director(rng, cluster) {
            director if rng.once_in(2) => PlacementCommand::SetDomain {
                director,
                domain: rng.pick(&[None, Some("rack".into())]),
            },
            director => PlacementCommand::Assign {
                expected: cluster.placement.version + rng.below(2),
                replicas: vec![vec![director]],
            },
        }),
        "Extension" => super::extensions::draw(rng, cluster),
        "Service" => super::services::draw(rng, cluster),
        "Access" => {
            ControlCommand::Access(rng.pick(&Samples(cluster.format.0).access_commands()).1)
        }
        "Revision" => ControlCommand::Revision(revision_command(rng, cluster)),
        "Proxy" => ControlCommand::Proxy(proxy_command(rng)),
        "Certificates" => {
            let mut changes = Samples(cluster.format.0).certificate_changes();
            let (_, mut change) = changes.swap_remove(rng.below(changes.len() as u64) as usize);
            if let CertificateChange::Progress { name, expected, .. } = &mut change {
                let changed = cluster.certificates.items.get(name).map_or(0, |item| item.changed);
                *expected = changed + u64::from(rng.once_in(10));
            }
            ControlCommand::Certificates(Box::new(change))
        }
        other => panic!("add a generator for {other}"),
    }
}

/// Removes the text of a refusal. Nothing depends on the text, so it may change between releases.
fn without_text(outcome: ControlOutcome) -> ControlOutcome {
    match outcome {
        ControlOutcome::Refused(Refusal { code, .. }) => {
            ControlOutcome::Refused(Refusal { code, message: String::new(), hint: String::new() })
        }
        done => done,
    }
}

#[test]
fn commands_have_same_effect_in_every_release() {
    for format in 1..=Format::NEWEST.0 {
        let (mut rng, mut sum) = (SplitMix64(7), Checksum::default());
        let mut record = Cluster::new().record;
        record.cluster.format = Format(format);
        let names: Vec<_> = Samples(format).commands().into_iter().map(|(name, _)| name).collect();
        let (mut done, mut history) = (BTreeSet::new(), History::default());
        for n in 0..ENTRIES {
            let name = rng.pick(&names);
            let command = draw(name, &mut rng, &record.cluster);
            // Some request IDs are repeated, possibly with a different command.
            let request = RequestId(n as u128 - u128::from(rng.once_in(20) && n > 0));
            let entry = if rng.once_in(40) {
                ControlEntry::Reform {
                    shard: rng.below(6) as u16,
                    old_generation: rng.below(4) as u32 + 1,
                    voter: director(&mut rng, &record.cluster),
                }
            } else {
                let incarnation = rng.below(n as u64 / 8 + 3);
                ControlEntry::Command(Box::new(Proposal { request, command, incarnation }))
            };
            let applied = history.apply(&mut record, &entry);
            if matches!(applied.outcome, ControlOutcome::Done { .. }) {
                done.insert(name);
            }
            let outcome = without_text(applied.outcome);
            sum.add(&codec::encode(&Response::Outcome(outcome)));
            let may_be_edit = format >= Format::SEVENTH.0 && name == "Revision";
            if format >= Format::FIFTH.0 && name == "Configure" || may_be_edit || name == "Service"
            {
                // The final state alone might contain no lowered listener.
                let derived = (&record.cluster.listeners, &record.cluster.groups);
                sum.add(&bincode::encode_to_vec(derived, bincode::config::standard()).unwrap());
            }
            if format >= Format::TENTH.0 {
                sum.add(
                    &bincode::encode_to_vec(
                        &record.cluster.extensions,
                        bincode::config::standard(),
                    )
                    .unwrap(),
                );
            }
            if name == "Certificates" {
                let stored = &record.cluster.certificates;
                sum.add(&bincode::encode_to_vec(stored, bincode::config::standard()).unwrap());
            }
            sum.add(&[u8::from(applied.repeated), u8::from(applied.request.is_some())]);
        }
        assert_eq!(
            done.len(),
            names.len(),
            "every command must succeed at least once: {done:?} of {names:?}"
        );
        let requests = std::mem::take(&mut record.cluster.requests).into_iter();
        record.cluster.requests = requests.map(|(id, o)| (id, without_text(o))).collect();
        sum.add(&codec::encode(&record));
        history.frames().for_each(|frame| sum.add(&frame));
        compare(format, "control", &sum);
    }
}

const SECRET: &str = "hunter2";

/// Puts a secret into each kind of table of a new configuration.
fn add_secrets(command: &mut ControlCommand) {
    let spec = match command {
        ControlCommand::Configure { spec, .. } => spec.as_mut(),
        ControlCommand::Revision(RevisionCommand::Create(new)) => &mut new.spec,
        ControlCommand::ReplaceAuthority { key, .. } => return *key += SECRET,
        _ => return,
    };
    for listener in &mut spec.listeners {
        listener.options.quic_key = Some(SECRET.into());
        if listener.protocol.is_proxied() {
            let (http, headers) = (&mut listener.options.http, vec![SECRET.to_owned()]);
            http.rules = [RuleSpec { headers: headers.clone(), ..Default::default() }].into();
            (http.set_request_headers, http.certificates) = (headers, vec!["site".into()]);
        }
    }
    for group in &mut spec.groups {
        group.health.check.send = Some(SECRET.into());
        for backend in &mut group.backends {
            backend.health.insert("path".into(), Value::text(SECRET));
        }
        for source in &mut group.discovery {
            source.endpoints = vec![SECRET.into()];
        }
    }
}

fn has_secret(records: &[(Vec<u8>, Vec<u8>)]) -> bool {
    records.iter().any(|(_, value)| value.windows(SECRET.len()).any(|w| w == SECRET.as_bytes()))
}

/// A tie-breaker may send its entries and its state to a director, so they must open to exactly the directors' own.
#[test]
fn sealed_log_yields_the_sealed_state() {
    let (mut rng, mut record) = (SplitMix64(7), Cluster::new().record);
    let sealer = Sealing::sealer(&record.cluster).unwrap();
    let opener = Sealing::opener(&record.cluster).unwrap();
    let mut sealed = record.clone();
    sealer.state(&mut sealed.cluster).unwrap();
    let (mut history, mut sealed_history) = (History::default(), History::default());
    let commands = Samples(Format::NEWEST.0).commands();
    let (names, mut secrets) = (Vec::from_iter(commands.into_iter().map(|(name, _)| name)), 0);
    for n in 0..ENTRIES / 2 {
        let mut command = draw(rng.pick(&names), &mut rng, &record.cluster);
        if n % 1_000 == 500 {
            let (authentication, storage_key) = (BucketKey([9; 16]), StorageKeyId(n as u64));
            let secret = ClusterSecret { authentication, storage_key };
            command = ControlCommand::Extension(ExtensionCommand::ReplaceSecret(secret));
        }
        add_secrets(&mut command);
        let proposal = Proposal { request: RequestId(n as u128), command, incarnation: n as u64 };
        let command = ControlEntry::Command(Box::new(proposal));
        let original = Entry { data: codec::encode(&command).into(), ..Entry::default() };
        let mut entry = original.clone();
        sealer.entry(&mut entry).unwrap();
        assert!(!has_secret(&[(Vec::new(), entry.data.to_vec())]), "{command:?}");
        let applied = sealed_history.apply(&mut sealed, &codec::decode(&entry.data).unwrap());
        assert_eq!(applied, history.apply(&mut record, &command));
        opener.entry(&mut entry).unwrap();
        assert_eq!(entry, original);
        if n % 100 == 0 {
            let plain = records_with_history(&record, &history);
            let mut sent = plain.clone();
            sealer.records(&mut sent).unwrap();
            secrets += usize::from(has_secret(&plain));
            for mut image in [sent, records_with_history(&sealed, &sealed_history)] {
                assert!(!has_secret(&image));
                opener.records(&mut image).unwrap();
                assert!(image == plain, "the states differ after entry {n}");
            }
        }
    }
    assert!(secrets > 20 && record.cluster.extensions.secret.is_some());
    assert_ne!(sealed.cluster.authentication_secret(), record.cluster.authentication_secret());
}
