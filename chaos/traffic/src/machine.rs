//! Defines the names, addresses and interfaces of a lab's machines.

use std::net::{Ipv4Addr, Ipv6Addr};

use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

/// Port of the directors' QUIC endpoint.
pub const PEER_PORT: u16 = 7400;
/// The name of the interface that carries traffic on every director, client and backend.
pub const DATA_INTERFACE: &str = "data0";
/// The gateway's interface on the LAN.
pub const GATEWAY_INTERFACE: &str = "lan0";
/// A leaf's interface on the LAN that it shares with the directors.
pub const LAN_INTERFACE: &str = "lan0";

/// The kinds of machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachineKind {
    /// A director, which forwards connections.
    Director,
    /// A client, which opens connections.
    Client,
    /// A backend, which accepts connections.
    Backend,
    /// A router.
    Router,
}

impl MachineKind {
    /// The IPv4 and the IPv6 prefix of all machines of this kind.
    pub fn prefixes(self) -> [Prefix; 2] {
        let any = Machine { kind: self, number: 0 };
        [Prefix::containing(any.addr().into(), 16), Prefix::containing(any.addr6().into(), 32)]
    }
}

/// A machine of the lab, numbered from 1 within its kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Machine {
    /// The kind of machine.
    pub kind: MachineKind,
    /// The machine's number within its kind.
    pub number: u8,
}

/// A director.
pub fn director(number: u8) -> Machine {
    Machine { kind: MachineKind::Director, number }
}

/// A client.
pub fn client(number: u8) -> Machine {
    Machine { kind: MachineKind::Client, number }
}

/// A backend.
pub fn backend(number: u8) -> Machine {
    Machine { kind: MachineKind::Backend, number }
}

/// The router with this number. The clients are behind router 1.
pub fn router(number: u8) -> Machine {
    Machine { kind: MachineKind::Router, number }
}

impl Machine {
    /// The machine's name, such as `d1`, `c1` or `b1`. The router's interface towards the machine has the same name.
    pub fn name(self) -> String {
        let letter = match self.kind {
            MachineKind::Director => 'd',
            MachineKind::Client => 'c',
            MachineKind::Backend => 'b',
            MachineKind::Router => 'r',
        };
        format!("{letter}{}", self.number)
    }

    fn second_octet(self) -> u8 {
        match self.kind {
            MachineKind::Director => 71,
            MachineKind::Client => 72,
            MachineKind::Backend => 73,
            MachineKind::Router => 70,
        }
    }

    fn subnet(self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, self.second_octet(), self.number, host)
    }

    fn subnet6(self, host: u8) -> Ipv6Addr {
        let [second, number, host] = [self.second_octet(), self.number, host].map(u16::from);
        Ipv6Addr::new(0xfd00, second, number, 0, 0, 0, 0, host)
    }

    /// The MAC address of the machine's data interface.
    pub fn mac(self) -> String {
        format!("02:00:0a:{:02x}:{:02x}:02", self.second_octet(), self.number)
    }

    /// The machine that has this MAC address.
    pub fn with_mac(mac: &str) -> Option<Machine> {
        let number = u8::from_str_radix(mac.split(':').nth(4)?, 16).ok()?;
        [director(number), client(number), backend(number)].into_iter().find(|m| m.mac() == mac)
    }

    /// The machine's IPv4 address. Each machine has its own /24, unless the lab has a bridge.
    pub fn addr(self) -> Ipv4Addr {
        self.subnet(2)
    }

    /// The router's address in the machine's /24.
    pub fn gateway(self) -> Ipv4Addr {
        self.subnet(1)
    }

    /// The machine's IPv6 address, in its own /64.
    pub fn addr6(self) -> Ipv6Addr {
        self.subnet6(2)
    }

    /// The router's address in the machine's /64.
    pub fn gateway6(self) -> Ipv6Addr {
        self.subnet6(1)
    }
}
