//! Compares the choice of backends with a [reference model](super::model), over random sequences of changes to a group.
//!
//! Each change passes through the cluster file, the control group's state machine, the leader's timers and the
//! forwarding tables. A packet core then opens UDP flows through one listener for each scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use holdfast_config::parse_cluster;
use holdfast_director::core::{Core, CoreConfig, DropReason, Frame, HEADROOM, Verdict};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::NextHop;
use holdfast_director::wire::emit::ip_header;
use holdfast_node_backends::health::timers::Timers;
use holdfast_node_fixture as fixture;
use holdfast_schema::cluster::{ControlCommand, RequestId};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::{ControlEntry, Proposal};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::model::{Model, Server};
use super::*;

const SEEDS: u64 = 12;
const CHANGES: u32 = 40;
/// The number of flows that the test opens per scheduler after each change.
const FLOWS: u32 = 150;
const MAX_SERVERS: usize = 12;

/// The listener on port `n + 1` uses the scheduler at index `n`.
const SCHEDULERS: [&str; 4] = ["maglev", "source-hash", "round-robin", "least-connections"];
const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ME: DirectorId = DirectorId(1);

fn cluster_file(model: &Model) -> String {
    let mut file = "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\n".to_owned();
    let listener = |name: &str, port| {
        format!("[[listener]]\nname = '{name}'\nvip = '{VIP}'\nport = {port}\ngroup = 'pool'\n")
    };
    file += &(listener("proxied", 80) + "protocol = 'http'\n");
    for (scheduler, port) in SCHEDULERS.into_iter().zip(1..) {
        file += &listener(scheduler, port);
        file += "protocol = 'udp'\nmode = 'dnat'\nreplicate-after = 'never'\n";
        writeln!(file, "scheduler = '{scheduler}'").unwrap();
    }
    let Model { min_healthy, failback_delay_ms, slow_start_ms, .. } = model;
    writeln!(file, "[[group]]\nname = 'pool'\nmin-healthy = {min_healthy}").unwrap();
    writeln!(file, "failback-delay = '{failback_delay_ms}ms'").unwrap();
    writeln!(file, "slow-start = '{slow_start_ms}ms'").unwrap();
    for (n, Server { weight, backup, draining, max_connections, .. }) in (1..).zip(&model.servers) {
        writeln!(file, "[[group.backend]]\nname = 's{n:02}'\naddress = '10.1.0.{n}:80'").unwrap();
        writeln!(file, "weight = {weight}\nbackup = {backup}\ndrain = {draining}").unwrap();
        for n in max_connections.iter() {
            writeln!(file, "max-connections = {n}").unwrap();
        }
    }
    file
}

/// A director that leads its cluster.
struct Leader {
    record: ControlRecord,
    timers: Timers,
    health: HealthVersion,
    tables: Option<ForwardingTables>,
    core: Core,
    clients: u32,
    /// The number of flows that a check opens for each scheduler.
    flows: u32,
}

impl Leader {
    fn new() -> Leader {
        let capacity = 2 * CHANGES * FLOWS * SCHEDULERS.len() as u32;
        let sessions = Arc::new(SessionTable::seeded(capacity, capacity, ME, 1, 1));
        let config = CoreConfig { waiting_packets: 1, ..CoreConfig::for_workers(1, 1) };
        let (cluster, worker) = (fixture::with_proxies(), sessions.register_worker());
        Leader {
            record: ControlRecord { cluster, shards: Vec::new(), forced: Vec::new() },
            timers: Timers::default(),
            health: HealthVersion::default(),
            tables: None,
            core: Core::new(sessions, worker, config, 1, Arc::default()),
            clients: 0,
            flows: FLOWS,
        }
    }

    /// Applies the model's configuration, health check results and time.
    fn follow(&mut self, model: &Model) {
        let spec = parse_cluster(&cluster_file(model), "test").unwrap_or_else(|e| panic!("{e}"));
        let (expected, force) = (self.record.cluster.revision, Some("test".to_owned()));
        let command = ControlCommand::Configure { expected, spec: Box::new(spec.clone()), force };
        let proposal =
            Proposal { request: RequestId(u128::from(expected) + 1), command, incarnation: 0 };
        let entry = ControlEntry::Command(Box::new(proposal));
        holdfast_state_store::control::apply(&mut self.record, &entry);
        let cluster = &self.record.cluster;
        assert_eq!(cluster.spec.groups, spec.groups, "the configuration was refused");

        let results = cluster.groups["pool"].backends.values().zip(&model.servers);
        let healthy: BTreeMap<_, _> =
            results.filter_map(|(backend, server)| Some((backend.id, server.healthy?))).collect();
        let transitions = self.timers.advance(cluster, &self.health, &healthy, model.now_ms);
        self.health = HealthVersion {
            version: self.health.version + 1,
            healthy,
            transitions,
            ..Default::default()
        };

        let router = NextHop { src_mac: [2; 6], dst_mac: [4; 6], mtu: 1_500 };
        let hops = NextHops::new(vec![("0.0.0.0/0".parse().unwrap(), Some(router))]);
        let tables = build_with(
            cluster,
            (ME, 1),
            (&self.health, &Default::default()),
            hops,
            self.tables.as_ref(),
        );
        self.core.table().removal().configure(tables.configured());
        self.tables = Some(tables);
    }

    /// Sends a new client's datagram, and returns the index of its backend.
    fn open(&mut self, port: u8, now_ms: u64) -> Result<usize, DropReason> {
        self.clients += 1;
        let client = IpAddr::from(Ipv4Addr::from_bits(0x6440_0000 + self.clients));
        let mut buffer = [0; HEADROOM + 128];
        let packet = &mut buffer[HEADROOM..];
        packet[12] = 0x08;
        ip_header(&mut packet[14..34], 8, 17, &client.into(), &IpAddr::from(VIP).into());
        packet[34..40].copy_from_slice(&[0x80, 0, 0, port, 0, 8]);
        let (mut frames, mut verdicts) =
            ([Frame::new(&mut buffer, HEADROOM, 42)], [Verdict::Parked]);
        let tables = self.tables.as_ref().unwrap();
        self.core.process(tables, now_ms * 1_000_000, &mut frames, &mut verdicts);
        match verdicts[0] {
            Verdict::Drop(reason) => Err(reason),
            // Byte 33 is the last byte of the destination address, which identifies the backend.
            Verdict::Transmit => Ok(usize::from(frames[0].packet()[33]) - 1),
            Verdict::Parked => panic!("the datagram waits for other directors"),
        }
    }
}

fn random_weight(rng: &mut StdRng) -> u32 {
    *[0, 1, 1, 2, 7, 10, 100, 100, 1_000].choose(rng).unwrap()
}

fn random_server(rng: &mut StdRng, backup: bool) -> Server {
    let healthy = rng.random_ratio(2, 3).then_some(true);
    Server { weight: random_weight(rng), backup, healthy, ..Server::default() }
}

fn random_group(rng: &mut StdRng) -> Model {
    Model {
        servers: [false, false, false, true].map(|backup| random_server(rng, backup)).into(),
        min_healthy: rng.random_range(1..=3),
        failback_delay_ms: *[0, 3_000, 3_000].choose(rng).unwrap(),
        slow_start_ms: *[0, 0, 4_500].choose(rng).unwrap(),
        now_ms: 1_000,
        ..Model::default()
    }
}

fn change(model: &mut Model, rng: &mut StdRng) {
    model.now_ms += [0, 1, 500, 1_000, 2_999].choose(rng).unwrap();
    let (count, heaviest) = (model.servers.len(), model.weights().into_iter().zip(0..).max());
    let server = &mut model.servers[rng.random_range(0..count)];
    match rng.random_range(0..12) {
        0 if count < MAX_SERVERS => {
            let backup = rng.random_ratio(1, 3);
            model.servers.push(random_server(rng, backup));
        }
        1 | 2 => server.healthy = Some(false),
        3..=5 => (server.healthy, server.draining) = (Some(true), false),
        6 => server.draining = !server.draining,
        7 => server.weight = random_weight(rng),
        8 => server.max_connections = None,
        9 | 10 => {
            let server = &mut model.servers[heaviest.unwrap().1];
            server.max_connections = Some(server.sessions + rng.random_range(1..FLOWS));
        }
        _ => {}
    }
}

/// Opens flows through one scheduler's listener. Checks each choice, and then the backends' shares.
fn check_scheduler(
    leader: &mut Leader,
    model: &mut Model,
    (scheduler, port): (&str, u8),
) -> Result<(), String> {
    let weights = model.weights();
    // Each backend's flow count, followed by the count's expected value and variance under weighted random choice.
    let mut shares = vec![(0.0, 0.0, 0.0); weights.len()];
    let mut has_skipped = false;
    for _ in 0..leader.flows {
        let serving = (0..weights.len()).filter(|n| weights[*n] > 0);
        let open: Vec<usize> = serving.clone().filter(|n| !model.servers[*n].is_full()).collect();
        has_skipped |= open.len() < serving.clone().count();
        let refusal = serving.max().map_or(DropReason::NoBackend, |_| DropReason::BackendLimit);
        let chosen = match leader.open(port, model.now_ms) {
            Ok(chosen) if open.contains(&chosen) => chosen,
            Err(reason) if open.is_empty() && reason == refusal => break,
            other => return Err(format!("{scheduler}: {other:?}, but {open:?} have room")),
        };
        let load = |n: usize| f64::from(model.servers[n].sessions) / f64::from(weights[n]);
        if scheduler == "least-connections" && open.iter().any(|n| load(*n) < load(chosen)) {
            return Err(format!("{scheduler}: {chosen} is not the least loaded of {open:?}"));
        }
        let total: u32 = open.iter().map(|n| weights[*n]).sum();
        for n in open {
            let (part, (flows, mean, variance)) =
                (f64::from(weights[n]) / f64::from(total), &mut shares[n]);
            *flows += f64::from(u8::from(n == chosen));
            *mean += part;
            *variance += part * (1.0 - part);
        }
        model.servers[chosen].sessions += 1;
    }
    let follows_weight = |(flows, mean, variance): &(f64, f64, f64)| match scheduler {
        "least-connections" => true,
        "round-robin" if !has_skipped => (flows - mean).abs() <= 4.0,
        _ => (flows - mean).abs() <= 3.0 + 5.0 * variance.sqrt(),
    };
    if shares.iter().all(follows_weight) {
        Ok(())
    } else {
        Err(format!("{scheduler}: the shares {shares:.1?} do not follow {weights:?}"))
    }
}

fn check_proxies(leader: &Leader, model: &Model) -> Result<(), String> {
    let config = holdfast_node_http::proxies::derive(&leader.record.cluster, &leader.health);
    let received: Vec<u32> = config.groups["pool"].backends.iter().map(|b| b.weight).collect();
    let parts = |weights: &[u32]| {
        let total = f64::from(weights.iter().sum::<u32>().max(1));
        Vec::from_iter(weights.iter().map(|weight| f64::from(*weight) / total))
    };
    let expected = model.proxy_weights();
    if parts(&received) == parts(&expected) {
        Ok(())
    } else {
        Err(format!("proxies receive the weights {received:?} instead of {expected:?}"))
    }
}

/// Lists the situations that the random runs must cover. Each flag is true if the model is currently in that situation.
fn situations(model: &Model) -> [(&'static str, bool); 6] {
    let weights = model.weights();
    let serving = || model.servers.iter().zip(&weights).filter(|(_, weight)| **weight > 0);
    let (count, full) = (serving().count(), serving().filter(|(s, _)| s.is_full()).count());
    [
        ("no backend", count == 0),
        ("failover", model.uses_backups() && model.lacks_primaries()),
        ("delayed failback", model.uses_backups() && !model.lacks_primaries()),
        ("slow start", serving().any(|(server, weight)| *weight < 10 * server.weight)),
        ("a full backend beside two others", full > 0 && count >= full + 2),
        ("only full backends", full > 0 && count == full),
    ]
}

/// Passes the model's state to the leader, and checks the proxies' weights and all schedulers.
fn check(leader: &mut Leader, model: &mut Model) -> Result<(), String> {
    model.update();
    leader.follow(model);
    check_proxies(leader, model)?;
    SCHEDULERS
        .into_iter()
        .zip(1..)
        .try_for_each(|listener| check_scheduler(leader, model, listener))
}

#[test]
fn choices_match_model_after_any_changes() {
    let mut unreached = BTreeSet::from(situations(&Model::default()).map(|(name, _)| name));
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (mut leader, mut model) = (Leader::new(), random_group(rng));
        for step in 0..CHANGES {
            change(&mut model, rng);
            if let Err(error) = check(&mut leader, &mut model) {
                panic!("seed {seed}, change {step}: {error}\n{model:#?}");
            }
            unreached.retain(|name| !situations(&model).contains(&(*name, true)));
        }
    }
    assert!(unreached.is_empty(), "no seed reaches {unreached:?}");
}

fn healthy_group(weights: &[u32]) -> Model {
    let server =
        |weight: &u32| Server { weight: *weight, healthy: Some(true), ..Server::default() };
    Model { servers: weights.iter().map(server).collect(), min_healthy: 1, ..Model::default() }
}

#[test]
fn share_of_heavy_full_backend_is_divided_by_weight() {
    let (mut leader, mut model) = (Leader::new(), healthy_group(&[1_000, 1, 10]));
    model.servers[0].max_connections = Some(1);
    leader.flows = 2_000;
    check(&mut leader, &mut model).unwrap();
}

#[test]
fn unchecked_primary_does_not_cancel_failback_delay() {
    let (mut leader, mut model) = (Leader::new(), healthy_group(&[1, 1, 1]));
    (model.servers[1].healthy, model.servers[2].backup) = (None, true);
    model.failback_delay_ms = 3_000;
    for healthy in [true, false, true] {
        model.servers[0].healthy = Some(healthy);
        check(&mut leader, &mut model).unwrap();
    }
    assert!(model.uses_backups());
}
