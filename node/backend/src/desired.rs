//! Derives this machine's desired state from the cluster's facts, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_schema::facts::{BackendFacts, GUE_PORT, VipFacts};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use crate::config::Config;
use crate::machine::Direction;
use crate::maps::{IS_DIRECTOR, IS_RETIRING, IS_TUNNELLED, IS_VIP};
use crate::port_blocks::{self, PortBlock};

/// The smallest `mss` that a listener can have.
const MIN_MSS: u16 = 536;

/// The sizes of an outer IPv4 header and an outer IPv6 header, in bytes.
const OUTER_HEADER_BYTES: [u32; 2] = [20, 40];

/// The desired state of this machine, mainly the contents of the BPF maps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DesiredState {
    /// The role flags (`IS_DIRECTOR`, `IS_VIP` and so on) of each director address and VIP.
    pub roles: BTreeMap<IpAddr, u32>,
    /// The prefixes of the LIPs.
    pub lips: BTreeSet<Prefix>,
    /// The MSS limit (`mss`) of each direct TCP listener with a single port that this machine serves.
    pub mss_limits: BTreeMap<SocketAddr, u16>,
    /// The MSS limits of the direct TCP listeners with `ports` that this machine serves. `mss_limits` takes precedence.
    pub mss_blocks: BTreeMap<PortBlock, u16>,
    /// For each VIP, the longest idle timeout among its listeners. Includes VIPs that this machine does not serve.
    pub idle_timeouts: BTreeMap<IpAddr, Duration>,
    /// This machine's addresses in the groups of direct listeners.
    pub direct_addresses: BTreeSet<IpAddr>,
    /// The `dnat` listeners that this machine serves, each with this machine's address in the listener's backend group.
    pub dnat_addresses: BTreeMap<SocketAddr, IpAddr>,
    /// The interfaces whose BPF programs stay attached for remaining sessions, although the facts no longer contain the
    /// address at which the packets of those sessions arrive.
    pub kept_interfaces: BTreeSet<u32>,
    /// A full-NAT UDP listener that forwards to the GUE port of this machine, if there is such a listener.
    pub gue_conflict: Option<SocketAddr>,
    /// Whether the cluster has direct listeners but this machine is not a backend of any listener.
    pub unlisted: bool,
}

impl DesiredState {
    /// Derives the desired state of the machine that has the addresses `own`.
    pub fn new(facts: &BackendFacts, own: &BTreeSet<IpAddr>) -> anyhow::Result<DesiredState> {
        let mut desired = DesiredState {
            roles: facts.directors.iter().map(|director| (*director, IS_DIRECTOR)).collect(),
            lips: facts.lips.iter().copied().collect(),
            unlisted: facts.vips.iter().any(|vip| vip.mode.is_direct()),
            ..DesiredState::default()
        };
        let own_backends = |backends: &[SocketAddr]| -> Vec<SocketAddr> {
            backends.iter().copied().filter(|backend| own.contains(&backend.ip())).collect()
        };
        let groups: BTreeMap<&String, _> =
            facts.groups.iter().map(|(name, backends)| (name, own_backends(backends))).collect();
        let mut without_mss = Vec::new();
        for vip in &facts.vips {
            let listener = SocketAddr::new(vip.address, vip.port);
            ensure!(
                vip.mss.is_none_or(|mss| mss >= MIN_MSS),
                "the facts give {listener} an `mss` below {MIN_MSS}"
            );
            if let Some(ms) = vip.idle_timeout_ms {
                let longest = desired.idle_timeouts.entry(vip.address).or_default();
                *longest = Duration::from_millis(ms.into()).max(*longest);
            }
            let mut local: &[SocketAddr] = &[];
            if let Some(group) = &vip.group {
                local = groups.get(group).with_context(|| {
                    format!(
                        "the facts give {listener} the group {group:?}, which is not in `groups`"
                    )
                })?;
                if local.is_empty() {
                    continue;
                }
            }
            desired.unlisted = false;
            let role = match vip.mode {
                ForwardingMode::FullNat if vip.protocol == Protocol::Udp => {
                    desired.note_gue_conflict(vip, local);
                    continue;
                }
                // With full NAT, backends receive packets at their own address and reply through a director.
                ForwardingMode::FullNat => continue,
                ForwardingMode::Dnat => {
                    desired.dnat_addresses.extend(local.first().map(|own| (listener, own.ip())));
                    continue;
                }
                ForwardingMode::DsrL2 => IS_VIP,
                ForwardingMode::DsrTunnel => IS_VIP | IS_TUNNELLED,
            };
            *desired.roles.entry(vip.address).or_default() |= role;
            desired.direct_addresses.extend(local.iter().map(SocketAddr::ip));
            match (vip.protocol, vip.mss, &vip.ports) {
                (Protocol::Tcp, Some(mss), None) => _ = desired.mss_limits.insert(listener, mss),
                (Protocol::Tcp, Some(mss), Some(ports)) => {
                    let blocks =
                        ports.ranges().iter().flat_map(|r| port_blocks::split(vip.address, r));
                    desired.mss_blocks.extend(blocks.map(|block| (block, mss)));
                }
                (Protocol::Tcp, None, None) => without_mss.push(listener),
                _ => {}
            }
        }
        // A listener with a single port may lie within another listener's `ports`, whose limit must not apply to it.
        let with_blocks: BTreeSet<IpAddr> = desired.mss_blocks.keys().map(|b| b.vip).collect();
        without_mss.retain(|listener| with_blocks.contains(&listener.ip()));
        desired.mss_limits.extend(without_mss.into_iter().map(|listener| (listener, u16::MAX)));
        Ok(desired)
    }

    /// Records a full-NAT UDP listener if it forwards to the GUE port of one of the backends in `local`.
    fn note_gue_conflict(&mut self, vip: &VipFacts, local: &[SocketAddr]) {
        let has_port = |port| local.iter().any(|backend| backend.port() == port);
        // Directors also list such a backend with the GUE port, which makes the group's other listeners look like
        // conflicts. This listener is the actual cause, so it replaces any that was recorded before.
        if has_port(0) && vip.forwards_to_port(GUE_PORT) {
            let port = if vip.backend_port.is_some() { vip.port } else { GUE_PORT };
            self.gue_conflict = Some((vip.address, port).into());
        } else if has_port(GUE_PORT) {
            self.gue_conflict.get_or_insert((vip.address, vip.port).into());
        }
    }

    /// Whether a BPF program has to be attached for packets of this direction.
    pub fn needs_program(&self, config: &Config, direction: Direction) -> bool {
        match direction {
            Direction::In => {
                let decapsulates = !config.tunnels.is_empty() && self.has_role(IS_TUNNELLED);
                decapsulates
                    || (config.udp_answers && self.has_role(IS_VIP))
                    || self.has_role(IS_RETIRING)
            }
            Direction::Out => {
                (config.clamp_mss && self.has_role(IS_TUNNELLED))
                    || !self.mss_limits.is_empty()
                    || !self.mss_blocks.is_empty()
            }
        }
    }

    /// The addresses that have any of the bits in `role`.
    pub fn with_role(&self, role: u32) -> impl Iterator<Item = IpAddr> {
        self.roles.iter().filter(move |(_, bits)| **bits & role != 0).map(|(address, _)| *address)
    }

    /// Whether any address has one of the bits in `role`.
    pub fn has_role(&self, role: u32) -> bool {
        self.with_role(role).next().is_some()
    }

    /// The maximum number of bytes that encapsulation adds to a packet.
    pub fn overhead(&self, tunnel_bytes: u32) -> u32 {
        let lips = self.lips.iter().map(|prefix| prefix.address());
        let ipv6 = self.with_role(IS_DIRECTOR).chain(lips).any(|address| address.is_ipv6());
        OUTER_HEADER_BYTES[usize::from(ipv6)] + tunnel_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vip(last: u8, mode: ForwardingMode) -> VipFacts {
        let address = [203, 0, 113, last].into();
        VipFacts {
            address,
            protocol: Protocol::Tcp,
            port: 80,
            ports: None,
            backend_port: None,
            mode,
            group: None,
            mss: None,
            idle_timeout_ms: None,
        }
    }

    #[test]
    fn machine_serves_only_vips_of_its_groups() {
        let listener = |last, mode, group: &str| VipFacts {
            group: Some(group.to_owned()),
            mss: Some(1200),
            ..vip(last, mode)
        };
        let group = |name: &str, backend: &str| (name.to_owned(), vec![backend.parse().unwrap()]);
        let mut facts = BackendFacts {
            vips: vec![
                listener(1, ForwardingMode::FullNat, "web"),
                listener(2, ForwardingMode::DsrTunnel, "db"),
            ],
            groups: [group("web", "10.0.0.1:80"), group("db", "10.0.0.2:80")].into(),
            ..BackendFacts::default()
        };
        let desired_for = |facts: &BackendFacts, last: u8| {
            DesiredState::new(facts, &[[10, 0, 0, last].into()].into())
        };
        let [web, db, other] = [1, 2, 3].map(|last| desired_for(&facts, last).unwrap());
        assert!(web.roles.is_empty() && web.mss_limits.is_empty() && !web.unlisted);
        assert_eq!(db.roles, [([203, 0, 113, 2].into(), IS_VIP | IS_TUNNELLED)].into());
        assert_eq!(db.mss_limits, [("203.0.113.2:80".parse().unwrap(), 1200)].into());
        assert!(other.roles.is_empty() && other.unlisted);

        facts.groups.remove("db");
        assert!(
            desired_for(&facts, 1)
                .unwrap_err()
                .to_string()
                .contains("\"db\", which is not in `groups`")
        );
        facts.vips[0].mss = Some(0);
        assert!(desired_for(&facts, 1).unwrap_err().to_string().contains("`mss` below 536"));
    }

    #[test]
    fn only_direct_return_vips_get_a_role() {
        let mut facts = BackendFacts {
            directors: vec!["10.0.0.1".parse().unwrap()],
            vips: vec![
                vip(1, ForwardingMode::FullNat),
                vip(2, ForwardingMode::DsrL2),
                vip(2, ForwardingMode::FullNat),
                vip(3, ForwardingMode::DsrTunnel),
            ],
            ..BackendFacts::default()
        };
        let desired = DesiredState::new(&facts, &BTreeSet::new()).unwrap();
        let roles: Vec<u32> = desired.roles.values().copied().collect();
        assert_eq!(roles, [IS_DIRECTOR, IS_VIP, IS_VIP | IS_TUNNELLED]);
        assert_eq!(desired.overhead(8), 28);
        facts.directors.push("2001:db8::1".parse().unwrap());
        assert_eq!(DesiredState::new(&facts, &BTreeSet::new()).unwrap().overhead(8), 48);
    }
}
