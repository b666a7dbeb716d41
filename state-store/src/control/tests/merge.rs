//! Applies random changes separately to each director of a pair, then merges the two states.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{
    AccessCommand, CertificateChange, CertificateContent, ClusterState, Grant, Role, ServiceCommand,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::services::{granted, name, service};
use super::*;
use crate::codec::frames::values::certificates::keyed;
use crate::control::merge::{changes, merge};
use crate::history::superseded::Superseded;

/// Makes random changes, some of which are refused. Returns the secrets that they revoke.
fn edit(cluster: &mut Cluster, count: usize, rng: &mut StdRng) -> Vec<[u8; 32]> {
    let mut revoked = Vec::new();
    for _ in 0..count {
        let (before, number) = (secrets(&cluster.record.cluster), rng.random_range(0..3));
        let (owned, name) = (name(&format!("a/n{number}")), format!("n{number}"));
        let content = CertificateContent::Uploaded(keyed(rng.random_range(0..100)));
        let grant = Grant {
            secret_hash: rng.random(),
            role: Role::Admin,
            groups: [].into(),
            expires_at_s: None,
            owner: None,
        };
        let command = match rng.random_range(0..29) / 4 {
            0 => ControlCommand::Access(AccessCommand::Add { name, grant }),
            1 => ControlCommand::Access(AccessCommand::Remove { name }),
            2 => ControlCommand::Certificates(CertificateChange::Add { name, content }.into()),
            3 => ControlCommand::Certificates(CertificateChange::Replace { name, content }.into()),
            4 => ControlCommand::Certificates(CertificateChange::Remove { name }.into()),
            5 => ControlCommand::Service(ServiceCommand::Put(
                owned,
                service("0.0.0.0", rng.random_range(1..99), &[]).into(),
            )),
            6 => ControlCommand::Service(ServiceCommand::Delete(owned, None)),
            _ => ControlCommand::ReplaceAuthority {
                certificate: rng.random::<u64>().to_string(),
                key: "key".into(),
            },
        };
        cluster.apply_with_id(rng.random(), command);
        revoked.extend(before.difference(&secrets(&cluster.record.cluster)));
    }
    revoked
}

fn secrets(state: &ClusterState) -> BTreeSet<[u8; 32]> {
    state.access.values().map(|grant| grant.secret_hash).collect()
}

/// Lists the state's tokens, certificates, services and other items, each as its name and a description.
fn items(state: &ClusterState) -> BTreeSet<(String, String)> {
    let tokens = state.access.iter().map(|(n, grant)| (format!("token {n}"), format!("{grant:?}")));
    let certificates = state
        .certificates
        .items
        .iter()
        .map(|(n, c)| (format!("certificate {n}"), format!("{:?}", c.content)));
    let services =
        state.services.live().map(|(n, s)| (format!("service {n}"), format!("{:?}", s.spec)));
    tokens
        .chain(certificates)
        .chain(services)
        .chain([("CA".into(), state.ca_certificate.clone())])
        .collect()
}

#[test]
fn merge_keeps_revocations_and_loses_nothing_unlisted() {
    for seed in 0..600 {
        let (rng, mut leader, mut returning) =
            (&mut StdRng::seed_from_u64(seed), Cluster::of(2), Cluster::new());
        leader.configure(granted()).unwrap();
        edit(&mut leader, 20, rng);
        leader.expect_done(ControlCommand::SetDown {
            director: DirectorId(1),
            incarnation: 1,
            down: true,
        });
        returning.record = leader.record.clone();
        let (common, counts) =
            (items(&leader.record.cluster), [[0, 9], [9, 0], [9, 9]][seed as usize % 3]);
        let revoked =
            [edit(&mut leader, counts[0], rng), edit(&mut returning, counts[1], rng)].concat();
        for side in [&mut leader, &mut returning] {
            side.apply_with_id(
                rng.random(),
                ControlCommand::SetDown { director: DirectorId(1), incarnation: 1, down: false },
            );
        }
        let (state, old) = (&mut leader.record.cluster, &returning.record.cluster);
        let (before, lost) = (items(state), changes(old, state));
        let sent =
            Vec::from_iter(lost.iter().map(|change| Superseded::Item(change.clone().into())));
        assert_eq!(
            serde_json::from_slice::<Vec<Superseded>>(&serde_json::to_vec(&sent).unwrap()).unwrap(),
            sent
        );
        merge(state, &lost, |_| {});
        let (after, listed) = (items(state), state.extensions.merging.differences.clone());
        assert!(revoked.iter().all(|secret| !secrets(state).contains(secret)), "seed {seed}");
        match counts {
            [0, _] => assert_eq!(after, items(old), "seed {seed}"),
            [_, 0] => assert!(after == before && listed.is_empty(), "seed {seed}"),
            _ => {}
        }
        for (item, _) in &(&(&before | &items(old)) - &common) - &after {
            assert!(
                listed.contains_key(&item) || item.starts_with("token") && listed["CA"],
                "seed {seed}: {item}"
            );
        }
        merge(state, &lost, |_| {});
        assert_eq!(
            (items(state), &state.extensions.merging.differences),
            (after, &listed),
            "seed {seed}"
        );
    }
}
