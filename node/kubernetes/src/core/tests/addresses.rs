//! Tests the allocation of addresses.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::world::{World, port, prefixes, scope};
use crate::core::notice::Reason;
use crate::core::objects::Kind;

/// Builds a Service from words such as `port=81`, `ns=lab`, `had=ADDRESS` and annotations. `@` stands for `198.18.0.`,
/// the prefix of the pool's addresses.
fn service(words: &str) -> Value {
    let mut patch = json!({});
    for (key, value) in
        words.replace('@', "198.18.0.").split_whitespace().filter_map(|word| word.split_once('='))
    {
        let name =
            if key.contains('/') { key.to_owned() } else { format!("holdfast.internal/{key}") };
        match key {
            "port" => patch["spec"]["ports"] = json!([port("http", "TCP", value.parse().unwrap())]),
            "ns" => patch["metadata"]["namespace"] = value.into(),
            "had" => {
                patch["status"]["loadBalancer"]["ingress"] =
                    json!([{ "ip": value, "ipMode": "VIP" }])
            }
            _ => {
                patch["metadata"]["annotations"][name] =
                    json!(Some(value).filter(|text| !text.is_empty()))
            }
        }
    }
    patch
}

/// The last octet of a Service's IPv4 address.
fn address(world: &World, name: &str) -> Option<u8> {
    world.status(name).split(['.', ' ']).nth(3)?.parse().ok()
}

#[test]
fn services_that_precede_the_controller_get_the_right_addresses() {
    let pools = "--pool name=public,addresses=198.18.0.0-198.18.0.2,auto-assign=false,share-across-namespaces=false \
                 --pool name=lab,addresses=198.18.0.50,namespace=lab";
    let cilium = "lbipam.cilium.io/sharing-key=k lbipam.cilium.io/sharing-cross-namespace";
    for (flags, services, expected) in [
        ("", "; vips=@1; had=@2; vips=@2", "3 1 2 -"),
        ("", "had=@7; had=@7; had=192.0.2.77; had=192.0.2.2 vips=@9", "7 1 77 9"),
        ("", "had=@7 sharing-key=k; had=@8 sharing-key=k; had=@9 sharing-key=k port=25", "7 8 9"),
        ("", "sharing-key=k; sharing-key=k; sharing-key=k port=81", "1 - 1"),
        (
            "",
            "metallb.io/allow-shared-ip=é; metallb.io/allow-shared-ip=é; metallb.universe.tf/allow-shared-ip=é port=81",
            "1 2 1",
        ),
        (
            "",
            "metallb.io/loadBalancerIPs=@5; io.cilium/lb-ipam-ips=@6; metallb.io/address-pool=none; pool=none",
            "5 6 1 -",
        ),
        (
            "",
            "kube-vip.io/loadbalancerIPs=@5; kube-vip.io/loadbalancerIPs=@5 port=81; kube-vip.io/loadbalancerIPs=0.0.0.0",
            "5 5 -",
        ),
        (
            "",
            &format!("{cilium}=lab; {cilium}= ns=lab port=81; {cilium}=* ns=lab port=82"),
            "1 2 1",
        ),
        (pools, "; ns=lab; ns=lab; metallb.io/address-pool=public; vips=@1", "3 50 4 2 1"),
        (pools, "pool=lab; vips=@50; pool=public vips=@9; pool=typo had=@8", "- - - 8"),
        (
            pools,
            "vips=@1 sharing-key=k; sharing-key=k port=81 ns=lab; sharing-key=k port=82",
            "1 - 1",
        ),
    ] {
        let mut world = World::new();
        world.stop();
        let names = ["a", "b", "c", "d", "e"].into_iter().zip(services.split(';'));
        names.clone().for_each(|(name, words)| {
            world.declare(name, service(words));
            world.store(Kind::Service, name, json!({ "metadata": { "creationTimestamp": name } }));
        });
        for _ in 0..2 {
            world.configure(flags);
            world.wait(2);
            let found = names
                .clone()
                .map(|(name, _)| address(&world, name).map_or("-".into(), |n| n.to_string()));
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{services}: {:?}", world.events);
        }
        assert!(world.warnings().len() >= 2 * expected.matches('-').count());
    }
}

#[test]
fn partners_change_their_key_one_by_one() {
    let mut world = World::new();
    world.declare("a", service("vips=@5 sharing-key=old"));
    world.declare("b", service("vips=@5 sharing-key=old port=81"));
    world.settle();
    for name in ["a", "b"] {
        world.patch(Kind::Service, name, service("sharing-key=new"));
    }
    world.declare("c", service("sharing-key=new port=82"));
    world.settle();
    world.wait(2);
    assert_eq!(
        (["a", "b", "c"].map(|name| address(&world, name)), world.warnings()),
        ([Some(5); 3], vec![])
    );
}

#[test]
fn renamed_key_moves_only_a_service_that_is_not_followed() {
    let mut world = World::new();
    world.declare("a", service("sharing-key=old"));
    world.declare("b", service("sharing-key=old port=81"));
    world.settle();
    for (name, key, seconds, addresses) in
        [("a", "new", 5, [1, 1]), ("b", "new", 60, [1, 1]), ("b", "own", 60, [1, 2])]
    {
        world.patch(Kind::Service, name, service(&format!("sharing-key={key}")));
        world.wait(seconds);
        assert_eq!(
            ["a", "b"].map(|name| address(&world, name)),
            addresses.map(Some),
            "{name} {key}"
        );
    }
    assert!(world.warnings().contains(&Reason::AddressChanged));
}

#[test]
fn published_address_outside_the_grant_waits_for_it() {
    let mut world = World::new();
    world.declare("a", service("had=192.0.2.7"));
    world.settle();
    assert_eq!((world.owner.services.len(), world.warnings()), (0, vec![Reason::Refused]));
    world.owner.vip_pool.extend(prefixes("192.0.2.0/24"));
    world.list_services();
    world.wait(2);
    assert_eq!(world.owner.services[0].vips[0].to_string(), "192.0.2.7");
}

#[test]
fn upgrade_does_not_apply_a_formerly_ignored_address() {
    let mut world = World::with(json!({}));
    world.stop();
    world.owner.services[0].spec.listeners[0].vip = [0; 4].into();
    world.store(Kind::Service, "web", service("metallb.io/loadBalancerIPs=@6"));
    world.restart(scope());
    world.pods("n1");
    assert_eq!(
        (address(&world, "web"), world.warnings()),
        (Some(1), vec![Reason::IgnoredAnnotation])
    );
    world.annotate("vips", "198.18.0.6");
    assert_eq!(address(&world, "web"), Some(6));
}

#[test]
fn no_history_changes_an_address_silently() {
    const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
    for seed in 0..150 {
        let (mut rng, mut world) = (StdRng::seed_from_u64(seed), World::new());
        world.owner.vip_pool = prefixes("198.18.0.4/30");
        let (mut objects, mut services) = (world.objects.clone(), Vec::new());
        world.list_services();
        for step in 0..30 {
            let (is_stopped, mut was_restored) = (rng.random_bool(0.3), false);
            if is_stopped {
                world.stop();
            }
            for _ in 0..rng.random_range(1..4) {
                let (name, n) = (NAMES[rng.random_range(0..5)], rng.random_range(4..9));
                let edits = [
                    format!("vips=@{n}"),
                    format!("port={n}"),
                    format!("sharing-key=k{}", n % 2),
                    format!("metallb.io/allow-shared-ip=k0 port={n}"),
                    "vips= sharing-key=".into(),
                ];
                let edit = service(&edits[rng.random_range(0..edits.len())]);
                match rng.random_range(0..12) {
                    0 => {
                        (objects, services) = (world.objects.clone(), world.owner.services.clone())
                    }
                    1 if is_stopped => (world.objects, was_restored) = (objects.clone(), true),
                    2 => (world.owner.services, was_restored) = (services.clone(), true),
                    _ if world.service(name).is_null() => world.declare(name, edit),
                    3..6 => world.store(
                        Kind::Service,
                        name,
                        json!({ "metadata": { "deletionTimestamp": "now" } }),
                    ),
                    _ => world.store(Kind::Service, name, edit),
                }
            }
            let before = NAMES.map(|name| address(&world, name));
            let had_key = NAMES.map(|name| {
                world
                    .owner
                    .services
                    .iter()
                    .any(|s| s.name.ends_with(name) && s.spec.sharing_key.is_some())
            });
            world.events.clear();
            if is_stopped {
                world.restart(scope())
            } else {
                world.settle()
            }
            world.list_services();
            world.wait(200);
            let served: BTreeMap<_, _> = world
                .owner
                .services
                .iter()
                .map(|s| (&s.name[5..], s.vips[0].to_string()))
                .collect();
            for ((name, old), had_key) in NAMES.into_iter().zip(before).zip(had_key) {
                let (object, new) = (world.service(name), address(&world, name));
                let (vip, annotations) =
                    (new.map(|n| format!("198.18.0.{n}")), &object["metadata"]["annotations"]);
                let context =
                    format!("seed {seed}, step {step}: {old:?} {object} {:?}", world.events);
                assert!(
                    served.get(name) == vip.as_ref()
                        && object["metadata"]["deletionTimestamp"].is_null(),
                    "{context}"
                );
                assert!(
                    new.is_some()
                        || object.is_null()
                        || object["status"]["conditions"][0]["reason"] == "Refused",
                    "{context}"
                );
                if let Some(old) = old.filter(|_| {
                    old != new
                        && !object.is_null()
                        && (vip.is_none() || annotations["holdfast.internal/vips"] != json!(vip))
                }) {
                    let text = format!("from 198.18.0.{old}");
                    assert!(
                        world.events.iter().any(|event| event.note.contains(&text)),
                        "{context}"
                    );
                    assert!(
                        was_restored
                            || had_key
                            || annotations["holdfast.internal/sharing-key"].is_string(),
                        "{context}"
                    );
                }
            }
        }
    }
}
