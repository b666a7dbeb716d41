//! Gives a lab's hosts the network settings with which a distribution boots.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// The distribution whose network settings the directors, clients and backends have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Sysctls {
    /// Debian 12: no reverse-path filter
    Debian,
    /// Ubuntu, and systemd's defaults: a loose reverse-path filter
    #[default]
    Ubuntu,
    /// The RHEL family: a strict reverse-path filter
    Rhel,
}

impl Sysctls {
    /// The arguments of `sysctl -w` for a namespace that has no links yet. Even values that equal the kernel's defaults
    /// are set, because a new namespace would otherwise inherit the host's values.
    pub fn settings(self) -> Vec<String> {
        let (filter, promote) = match self {
            Sysctls::Debian => (0, 0),
            Sysctls::Ubuntu => (2, 1),
            Sysctls::Rhel => (1, 1),
        };
        let both =
            |(key, value)| ["all", "default"].map(|of| format!("net.ipv4.conf.{of}.{key}={value}"));
        [("rp_filter", filter), ("promote_secondaries", promote)].map(both).concat()
    }
}
