//! Tests how discovered backends enter and leave the cluster's state.

use holdfast_schema::cluster::{Backend, DiscoveredBackend, SourceState, SourceUpdate};
use holdfast_schema::config::{DiscoverySpec, limits};
use holdfast_schema::format::Format;

use super::*;
use crate::codec;

pub(super) fn source() -> DiscoverySpec {
    DiscoverySpec { name: "app".into(), host: Some("app.test".into()), ..Default::default() }
}

fn with_source(source: DiscoverySpec) -> ClusterSpec {
    let mut spec = spec();
    spec.groups[0].discovery.push(source);
    spec
}

fn configured() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.configure(with_source(source())).unwrap();
    cluster
}

const LISTED: DiscoveredBackend =
    DiscoveredBackend { weight: None, backup: false, vanished: false, unlisted: false };

fn discover(cluster: &Cluster, found: &[(u16, DiscoveredBackend)]) -> ControlCommand {
    let address = |n: u16| SocketAddr::from(([10, 8, (n >> 8) as u8, n as u8], 80));
    let backends = found.iter().map(|(n, backend)| (address(*n), *backend)).collect();
    let state = SourceState { backends, ..Default::default() };
    ControlCommand::Discover {
        revision: cluster.record.cluster.revision,
        version: cluster.record.cluster.discovery.version,
        updates: vec![SourceUpdate { group: "web".into(), source: "app".into(), state }],
    }
}

fn backend(cluster: &Cluster, n: u8) -> Option<Backend> {
    cluster.record.cluster.groups["web"].backends.get(&format!("app@10.8.0.{n}:80")).cloned()
}

#[test]
fn discovery_changes_neither_spec_nor_revision() {
    let mut cluster = configured();
    let before = cluster.record.cluster.clone();
    cluster.expect_done(discover(&cluster, &[(1, LISTED), (2, LISTED)]));
    let after = &cluster.record.cluster;
    assert_eq!((after.revision, &after.spec), (before.revision, &before.spec));
    let ids: Vec<u32> = after.groups["web"].backends.values().map(|b| b.id.0).collect();
    assert_eq!(ids, [3, 4, 1, 2]);
}

#[test]
fn backend_keeps_its_id_until_removed() {
    let mut cluster = configured();
    cluster.expect_done(discover(&cluster, &[(1, LISTED)]));
    let first = backend(&cluster, 1).unwrap();
    cluster.expect_done(discover(&cluster, &[(1, DiscoveredBackend { vanished: true, ..LISTED })]));
    assert!(backend(&cluster, 1).unwrap().spec.draining);
    cluster.expect_done(discover(&cluster, &[(1, LISTED)]));
    assert_eq!(backend(&cluster, 1).unwrap(), first);
    cluster.expect_done(discover(&cluster, &[]));
    assert_eq!(backend(&cluster, 1), None);
    cluster.expect_done(discover(&cluster, &[(1, LISTED)]));
    assert_ne!(backend(&cluster, 1).unwrap().id, first.id);
}

#[test]
fn configure_keeps_backends_and_applies_settings() {
    let mut cluster = configured();
    cluster.expect_done(discover(
        &cluster,
        &[(1, LISTED), (2, DiscoveredBackend { weight: Some(7), ..LISTED })],
    ));
    let id = backend(&cluster, 1).unwrap().id;
    let changed = DiscoverySpec {
        weight: 5,
        backup: true,
        draining: true,
        max_connections: Some(9),
        ..source()
    };
    cluster.configure(with_source(changed)).unwrap();
    let Backend { id: kept, spec } = backend(&cluster, 1).unwrap();
    assert_eq!(
        (kept, spec.weight, spec.backup, spec.draining, spec.max_connections),
        (id, 5, true, true, Some(9))
    );
    assert_eq!(backend(&cluster, 2).unwrap().spec.weight, 7);
}

#[test]
fn removed_source_takes_its_backends_along() {
    let mut cluster = configured();
    cluster.expect_done(discover(&cluster, &[(1, LISTED)]));
    let survives_encoding = |c: &Cluster| {
        codec::decode::<ControlRecord>(&codec::encode(&c.record)).unwrap() == c.record
    };
    assert!(survives_encoding(&cluster));
    cluster.configure(spec()).unwrap();
    assert!(survives_encoding(&cluster));
    cluster.expect_refused(RefusalCode::NotFound, discover(&cluster, &[(1, LISTED)]));
    cluster.configure(with_source(source())).unwrap();
    assert_eq!(backend(&cluster, 1), None);
}

#[test]
fn outdated_results_are_refused() {
    let mut cluster = configured();
    let late = discover(&cluster, &[(1, LISTED)]);
    cluster.expect_done(discover(&cluster, &[(2, LISTED)]));
    cluster.expect_refused(RefusalCode::RevisionConflict, late);
    let late = discover(&cluster, &[(1, LISTED)]);
    cluster.configure(with_source(source())).unwrap();
    cluster.expect_refused(RefusalCode::RevisionConflict, late);
    cluster.record.cluster.format = Format::THIRD;
    cluster.expect_refused(RefusalCode::Precondition, discover(&cluster, &[]));
}

#[test]
fn discovered_backends_count_towards_the_limit() {
    let mut cluster = configured();
    let many: Vec<_> = (2..limits::BACKENDS as u16).map(|n| (n, LISTED)).collect();
    cluster.expect_done(discover(&cluster, &many));
    let mut spec = with_source(source());
    cluster.configure(spec.clone()).unwrap();
    spec.groups[0].backends.push(BackendSpec::new("b3", "10.9.0.3:80".parse().unwrap()));
    assert!(
        cluster.configure(spec).unwrap_err().message.contains("3 declared and 9998 discovered")
    );
}
