//! Lists the BPF programs' counters, with their descriptions and Prometheus names.

use holdfast_common::metrics::{Exposition, Metric};

/// Mirrors `enum counter` in `bpf/maps.h`, in the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum Counter {
    ClientsLearned,
    ClientsForeign,
    ClientsAbsent,
    TunnelIpip,
    TunnelGre,
    TunnelGue,
    TunnelNotDirector,
    TunnelNotAccepted,
    TunnelFragment,
    TunnelNotVip,
    TunnelMalformed,
    MssClamped,
    UdpAnswers,
}

use Counter::{
    ClientsAbsent, ClientsForeign, ClientsLearned, MssClamped, TunnelFragment, TunnelGre,
    TunnelGue, TunnelIpip, TunnelMalformed, TunnelNotAccepted, TunnelNotDirector, TunnelNotVip,
    UdpAnswers,
};

/// A Prometheus metric and the counters that it exports, one per label value.
pub struct Family {
    /// The metric's name.
    pub name: &'static str,
    /// The name of the metric's label. The list is empty if the metric has only one counter.
    pub labels: &'static [&'static str],
    /// The metric's help text.
    pub help: &'static str,
    /// The metric's counters, each with its label value and the description that the `status` command prints.
    pub counters: &'static [(Counter, &'static str, &'static str)],
}

/// All metrics.
pub const FAMILIES: [Family; 5] = [
    Family {
        name: "holdfast_backend_connections_total",
        labels: &["client"],
        help: "TCP connections that came from a LIP or carried a client address option.",
        counters: &[
            (ClientsLearned, "known", "connections whose client is known"),
            (ClientsAbsent, "unknown", "connections from a LIP without a client address"),
            (
                ClientsForeign,
                "refused",
                "client addresses ignored: source is not a LIP, or destination is a VIP",
            ),
        ],
    },
    Family {
        name: "holdfast_backend_tunnel_packets_total",
        labels: &["kind"],
        help: "Decapsulated tunnel packets. Packets that the kernel has merged (GRO) count once.",
        counters: &[
            (TunnelIpip, "ipip", "packets decapsulated from IPIP"),
            (TunnelGre, "gre", "packets decapsulated from GRE"),
            (TunnelGue, "gue", "packets decapsulated from GUE"),
        ],
    },
    Family {
        name: "holdfast_backend_tunnel_refused_total",
        labels: &["reason"],
        help: "Tunnel packets that were dropped (not_vip, malformed) or left to the kernel (the others).",
        counters: &[
            (TunnelNotVip, "not_vip", "not addressed to a tunnel VIP, dropped"),
            (TunnelMalformed, "malformed", "malformed, dropped"),
            (TunnelNotDirector, "not_director", "not from a director, left to the kernel"),
            (TunnelNotAccepted, "switched_off", "tunnel type is disabled, left to the kernel"),
            (TunnelFragment, "fragment", "outer packet is fragmented, left to the kernel"),
        ],
    },
    Family {
        name: "holdfast_backend_mss_clamped_total",
        labels: &[],
        help: "SYN-ACKs whose MSS was lowered to fit the tunnel or the listener's mss.",
        counters: &[(MssClamped, "", "SYN-ACKs with a lowered MSS")],
    },
    Family {
        name: "holdfast_backend_udp_answers_total",
        labels: &[],
        help: "Datagrams that were sent from the VIP instead of the machine's own address.",
        counters: &[(UdpAnswers, "", "datagrams sent from their VIP")],
    },
];

/// Formats the counters in the Prometheus text format.
pub fn exposition(count: impl Fn(Counter) -> anyhow::Result<u64>) -> anyhow::Result<Exposition> {
    let mut text = Exposition::default();
    for Family { name, labels, help, counters } in FAMILIES {
        let metric = Metric { name, kind: "counter", labels, help };
        for (counter, label, _) in counters {
            text.put(metric, &[*label][..labels.len()], count(*counter)?);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bpf_counter_is_exported_once() {
        let mut exported: Vec<u32> =
            FAMILIES.iter().flat_map(|f| f.counters).map(|(counter, ..)| *counter as u32).collect();
        exported.sort_unstable();
        let source = include_str!("../bpf/maps.h");
        let (_, names) = source.split_once("enum counter {").unwrap();
        let (names, _) = names.split_once("COUNTERS,").unwrap();
        let names: Vec<&str> = names
            .lines()
            .filter_map(|line| line.trim().split_once(',').map(|(name, _)| name))
            .filter(|name| name.chars().all(|c| c.is_ascii_uppercase() || c == '_'))
            .collect();
        assert_eq!(exported, (0..names.len() as u32).collect::<Vec<_>>(), "{names:?}");
        assert_eq!(names[TunnelMalformed as usize], "TUNNEL_MALFORMED");
        assert_eq!(names[UdpAnswers as usize], "UDP_ANSWERS");
    }

    #[test]
    fn exposition_uses_prometheus_text_format() {
        let text = exposition(|counter| Ok(counter as u64)).unwrap().text();
        assert!(
            text.contains("\nholdfast_backend_tunnel_packets_total{kind=\"gre\"} 4\n"),
            "{text}"
        );
        assert!(text.ends_with("\nholdfast_backend_udp_answers_total 12\n"), "{text}");
    }
}
