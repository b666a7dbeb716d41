//! Reads a Service's requirements for its addresses. The annotations of other load balancers keep their original
//! meaning.

use std::net::IpAddr;

use holdfast_schema::config::{check_name, closest, is_unicast};

use crate::core::mapping::annotations::{PERMITTED, PREFIX};
use crate::core::objects::{Family, Service};
use crate::core::scope::digest;

/// Holdfast's annotations for addresses, without their prefix.
pub const KEYS: [&str; 3] = ["vips", "pool", "sharing-key"];

// Each of the following lists is in order of precedence: the first annotation that a Service has applies.
const VIPS: [&str; 6] = [
    "holdfast.internal/vips",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    KUBE_VIP,
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
];
const POOL: [&str; 3] =
    ["holdfast.internal/pool", "metallb.io/address-pool", "metallb.universe.tf/address-pool"];
const SHARING: [&str; 5] = [
    "holdfast.internal/sharing-key",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
];
const CONSENT: [&str; 2] =
    ["lbipam.cilium.io/sharing-cross-namespace", "io.cilium/lb-ipam-sharing-cross-namespace"];
const KUBE_VIP: &str = "kube-vip.io/loadbalancerIPs";

#[derive(Clone, PartialEq, Default)]
pub struct AddressClaim {
    pub created: String,
    pub namespace: String,
    pub families: Vec<Family>,
    pub needs_all_families: bool,
    pub requested: Vec<IpAddr>,
    pub pool: Option<String>,
    /// The annotation that requests the addresses or the pool, if it belongs to another load balancer. The field is
    /// `None` if the Service also has `loadBalancerIP`, or Holdfast's annotation `vips` or `pool`.
    pub foreign: Option<&'static str>,
    pub key: Option<String>,
    /// Whether Services with the same sharing key must share an address. Holdfast's annotation requires sharing,
    /// whereas the annotations of other load balancers only permit it.
    pub must_share: bool,
    pub errors: Vec<String>,
    /// Whether an address annotation is invalid or misspelt. If so, the Service keeps its current addresses and gets no
    /// new ones.
    pub is_frozen: bool,
    /// The other namespaces whose Services may share this Service's address. `None` sets no restriction.
    consent: Option<Vec<String>>,
    ports: Vec<(String, u16)>,
}

impl AddressClaim {
    pub fn of(service: &Service) -> AddressClaim {
        let (spec, annotations) = (&service.spec, &service.metadata.annotations);
        let first = |names: &[&'static str]| {
            let mut present =
                names.iter().filter_map(|name| Some((*name, annotations.get(*name)?.trim())));
            present.find(|(name, text)| !text.is_empty() || name.starts_with(PREFIX))
        };
        let field = Some(("", spec.load_balancer_ip.as_str())).filter(|(_, text)| !text.is_empty());
        let (vips, pool) = (first(&VIPS), first(&POOL));
        let names = || vips.into_iter().chain(pool).map(|(name, _)| name);
        let mut claim = AddressClaim {
            created: service.metadata.creation_timestamp.clone(),
            namespace: service.metadata.namespace.clone(),
            families: spec.ip_families.clone(),
            needs_all_families: spec.ip_family_policy != "PreferDualStack",
            pool: pool.map(|(_, text)| text.to_owned()),
            foreign: names()
                .next()
                .filter(|_| field.is_none() && !names().any(|name| name.starts_with(PREFIX))),
            ports: spec
                .ports
                .iter()
                .filter_map(|port| Some((port.protocol.clone(), port.number()?)))
                .collect(),
            ..AddressClaim::default()
        };
        for (name, text) in vips.into_iter().chain(field) {
            let source = if name.is_empty() { "loadBalancerIP" } else { "annotation " };
            if let Err(error) = text.split(',').try_for_each(|item| claim.request(item)) {
                claim.errors.push(format!("{source}{name}: {error}"));
            }
        }
        if let Some((name, key)) = first(&SHARING) {
            claim.must_share = name.starts_with(PREFIX);
            let error = check_name(key).err();
            claim.key = Some(if error.is_some() { digest(key) } else { key.to_owned() });
            claim.errors.extend(
                error
                    .filter(|_| claim.must_share)
                    .map(|error| format!("annotation {name}: it {error}")),
            );
            let namespaces = first(&CONSENT).into_iter().flat_map(|(_, text)| text.split(','));
            claim.consent = name
                .contains("cilium")
                .then(|| namespaces.map(|item| item.trim().to_owned()).collect());
        } else if vips.is_some_and(|(name, _)| name == KUBE_VIP) {
            // Give all Services with kube-vip's annotation the same sharing key, because kube-vip lets any of them
            // request the same address.
            claim.key = Some("kube-vip".to_owned());
        }
        let mut unknown = annotations
            .keys()
            .filter_map(|name| name.strip_prefix(PREFIX))
            .filter(|key| !PERMITTED.contains(key));
        claim.is_frozen =
            !claim.errors.is_empty() || unknown.any(|key| closest(key, KEYS).is_some());
        claim
    }

    fn request(&mut self, text: &str) -> Result<(), String> {
        let Some(vip) = text.trim().parse().ok().filter(|vip| is_unicast(*vip)) else {
            return Err(format!(
                "{text:?} is not a unicast address; write an address from the owner's `vip-pool`"
            ));
        };
        let family = Family::of(vip);
        if !self.families.contains(&family) {
            return Err(format!(
                "{vip} is an {family:?} address; remove it, or add that family to ipFamilies"
            ));
        }
        match family.first(&self.requested) {
            Some(other) if other != vip => {
                return Err(format!(
                    "both {other} and {vip} are requested; request one address of each family"
                ));
            }
            Some(_) => {}
            None => self.requested.push(vip),
        }
        Ok(())
    }

    pub fn has_key_of(&self, other: &AddressClaim) -> bool {
        self.key.is_some() && self.key == other.key
    }

    /// The reason why two Services cannot share an address, with the remedy.
    pub fn conflict(&self, other: &AddressClaim, separates_namespaces: bool) -> Option<String> {
        let consents = |a: &AddressClaim, b: &AddressClaim| {
            a.consent.as_ref().is_none_or(|list| list.iter().any(|n| n == "*" || *n == b.namespace))
        };
        if !self.has_key_of(other) {
            Some("request another address, or give both Services the same sharing key".to_owned())
        } else if self.namespace != other.namespace && separates_namespaces {
            Some("its pool forbids sharing between namespaces".to_owned())
        } else if self.namespace != other.namespace
            && !(consents(self, other) && consents(other, self))
        {
            Some(format!("each Service must name the other's namespace in {}", CONSENT[0]))
        } else {
            let (protocol, port) = self.ports.iter().find(|port| other.ports.contains(port))?;
            Some(format!(
                "both have {protocol} port {port}, so use another port or another sharing key"
            ))
        }
    }
}
