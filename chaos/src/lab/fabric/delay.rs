//! Connects two sites through the process that delays their frames.

use anyhow::Result;

use super::{End, cable};
use crate::command::run_in;
use crate::delay::PORTS;
use crate::lab::Plan;
use crate::lab::spawn::{Priority, spawn};

/// Connects two interfaces through the delaying process, and starts that process.
pub(super) async fn connect(plan: &Plan, ends: [End<'_>; 2]) -> Result<()> {
    let (switch, program) = (plan.switch(), std::env::current_exe()?.display().to_string());
    for (end, port) in ends.into_iter().zip(PORTS) {
        cable(plan, [end, (&switch, port)]).await?;
        // Disable transmit offloads, so that the delaying process copies complete frames with finished checksums.
        run_in(end.0, &["ethtool", "-K", end.1, "tx", "off"]).await?;
    }
    spawn(&switch, &[&program, "delay"], Priority::High, &plan.file("s1", "delay.log"), &[])
        .await
        .map(drop)
}
