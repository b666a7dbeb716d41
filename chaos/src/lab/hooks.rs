//! Chooses the hook of each director in a lab.

use anyhow::Result;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::plan::{Machine, MachineKind, Plan};
use crate::command::run_in;

/// The hooks at which the directors handle packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Hooks {
    /// tc, which directors choose for the lab's links; all offloads keep their defaults
    #[default]
    Tc,
    /// Native XDP
    Native,
    /// Native XDP on the directors with even numbers, and tc on the others
    Mixed,
}

impl Hooks {
    /// Whether a director's node file selects native XDP.
    pub(super) fn is_native(self, director: Machine) -> bool {
        self == Hooks::Native || self == Hooks::Mixed && director.number.is_multiple_of(2)
    }
}

/// Prepares the far ends of a director's links, if the director is configured for native XDP. Checksum offload is
/// disabled, so that the director receives finished checksums. GRO is enabled, because the far end receives the frames of
/// `XDP_TX` only with GRO.
pub(super) async fn prepare_port(plan: &Plan, machine: Machine, port: &str) -> Result<()> {
    if machine.kind == MachineKind::Director && plan.hooks.is_native(machine) {
        for netns in plan.far_ends(machine) {
            run_in(&netns, &["ethtool", "-K", port, "tx", "off", "gro", "on"]).await?;
        }
    }
    Ok(())
}
