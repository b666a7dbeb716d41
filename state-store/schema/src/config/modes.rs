//! Defines the modes in which a director attracts and receives packets.

use serde::{Deserialize, Serialize};

use super::value::{Setting, Value, keywords};
use crate::protection::SecondCopy;

/// The protocol with which a director attracts traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum AnnounceMode {
    /// BIRD announces the VIPs and LIPs to routers.
    #[default]
    Bgp,
    /// The director answers ARP and neighbour solicitations for the VIPs and LIPs.
    Lan,
}

keywords!(AnnounceMode { Bgp = "bgp", Lan = "lan", });
keywords!(SecondCopy { Auto = "auto", OtherDomain = "other-domain", Nearest = "nearest", NoWait = "no-wait", });

/// The hook at which packets are handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum XdpMode {
    /// Use tc, which works on every card.
    Auto,
    /// Use native mode, and fail if it is unavailable.
    Native,
    /// Use tc.
    Tc,
}

impl Setting for XdpMode {
    fn to_value(&self) -> Option<Value> {
        Some(Value::text(match self {
            XdpMode::Auto => "auto",
            XdpMode::Native => "native",
            XdpMode::Tc => "tc",
        }))
    }

    fn from_value(value: &Value) -> Option<XdpMode> {
        match value.as_text()? {
            "auto" => Some(XdpMode::Auto),
            "native" => Some(XdpMode::Native),
            "tc" | "skb" => Some(XdpMode::Tc),
            _ => None,
        }
    }
}
