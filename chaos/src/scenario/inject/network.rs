//! Injects faults into the network between the directors.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use nix::sys::signal::Signal;

use super::{Effect, OngoingFault, Recovery, moved_after, wait_for_router};
use crate::clock::now_ms;
use crate::command::{DEFAULT_TIMEOUT, run_in};
use crate::lab::links;
use crate::lab::plan::{Machine, PEER_PORT};
use crate::lab::spawn::{Priority, signal, spawn};
use crate::relay;
use crate::scenario::run::Run;
use crate::wait::until;

/// The duration of a network fault, in milliseconds. It is long enough for a director to be declared down or cut off.
const DURATION_MS: u64 = 12_000;
/// The deadline for a fault to show in the router's packet counters. Directors exchange at least one packet within
/// this time.
const PEER_TRAFFIC_TIMEOUT: Duration = Duration::from_secs(5);
/// The deadline for an isolated director to lower the preference of its routes.
const DEPREFERENCE_TIMEOUT: Duration = Duration::from_secs(12);

/// Drops peer traffic from the first target to the second.
pub async fn one_way(run: &mut Run, targets: &[Machine]) -> Result<Effect> {
    let [from, to] = targets else { bail!("two directors are needed") };
    let rule = format!("ip saddr {} ip daddr {} udp dport {PEER_PORT}", from.addr(), to.addr());
    let mut effect = start_dropping(run, &[rule]).await?;
    verify_drops(run, &mut effect).await;
    Ok(effect)
}

/// Drops all traffic between the director and its peers.
pub async fn cut_off(run: &mut Run, target: Machine) -> Result<Effect> {
    let mut effect = isolate(run, target).await?;
    wait_for_router(run, &[target], false, DEPREFERENCE_TIMEOUT, &mut effect).await;
    effect.routes_moved_ms = moved_after(&run.monitor.history(), &[target], effect.begin_ms);
    Ok(effect)
}

/// Like [`cut_off`], but on a LAN, where the gateway's neighbour entries show the move.
pub async fn cut_off_holder(run: &mut Run, target: Machine) -> Result<Effect> {
    let mut effect = isolate(run, target).await?;
    let vips: Vec<String> = run.plan.vips().iter().map(ToString::to_string).collect();
    let moved = until("the gateway uses other directors", DEPREFERENCE_TIMEOUT, async || {
        ensure!(!run.monitor.history().serves(&target.name(), &vips), "a VIP has not moved");
        Ok(())
    });
    if moved.await.is_err() {
        effect.problems.push(format!("the gateway still sends VIPs to {}", target.name()));
    }
    effect.done_ms = now_ms();
    effect.routes_moved_ms = moved_after(&run.monitor.history(), &[target], effect.begin_ms);
    Ok(effect)
}

async fn isolate(run: &mut Run, target: Machine) -> Result<Effect> {
    let addr = target.addr();
    let rules = ["saddr", "daddr"].map(|side| format!("ip {side} {addr} udp dport {PEER_PORT}"));
    let mut effect = start_dropping(run, &rules).await?;
    verify_drops(run, &mut effect).await;
    Ok(effect)
}

async fn start_dropping(run: &mut Run, rules: &[String]) -> Result<Effect> {
    let begin_ms = now_ms();
    links::block(&run.plan, rules).await?;
    run.ongoing_fault =
        Some(OngoingFault { until_ms: begin_ms + DURATION_MS, recovery: Recovery::Unblock });
    Ok(Effect { begin_ms, done_ms: begin_ms, ..Effect::default() })
}

/// Verifies from the router's counters that packets were actually dropped.
async fn verify_drops(run: &Run, effect: &mut Effect) {
    let dropped = until("the router drops packets", PEER_TRAFFIC_TIMEOUT, async || {
        let dropped = links::blocked_counts(&run.plan).await?;
        ensure!(!dropped.is_empty() && dropped.iter().all(|n| *n > 0), "{dropped:?}");
        Ok(())
    });
    if dropped.await.is_err() {
        effect.problems.push("the router dropped no packet between the directors".into());
    }
    effect.done_ms = now_ms();
}

/// Drops all traffic between directors.
pub async fn blocked_links(run: &mut Run) -> Result<Effect> {
    let mut effect = start_dropping(run, &[format!("udp dport {PEER_PORT}")]).await?;
    verify_drops(run, &mut effect).await;
    Ok(effect)
}

/// Delays, reorders and occasionally drops the traffic between directors. The router's hash fields change too, so most
/// connections move to another director, which causes a lot of traffic between directors.
pub async fn bad_links(run: &mut Run) -> Result<Effect> {
    if run.plan.topology.is_lan() {
        let rule = format!("udp dport {PEER_PORT} numgen random mod 10 0");
        let mut effect = start_dropping(run, &[rule]).await?;
        verify_drops(run, &mut effect).await;
        effect.notes.push("on a LAN, datagrams are only dropped".into());
        return Ok(effect);
    }
    links::ensure_peers_routed(&run.plan)?;
    let directors: Vec<(String, Ipv4Addr, Ipv4Addr)> =
        run.plan.directors().map(|d| (d.name(), d.addr(), d.gateway())).collect();
    let pid = start_relay(run, &directors).await?;
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    let router = run.plan.router();
    for rules in relay::rules(&directors) {
        run_in(&router, &["nft", &rules]).await?;
    }
    run.ongoing_fault = Some(OngoingFault {
        until_ms: effect.begin_ms + DURATION_MS,
        recovery: Recovery::BypassRelay(pid),
    });
    let used = until("the relay is used", PEER_TRAFFIC_TIMEOUT, async || {
        let output = run_in(&router, &["nft", "list", "table", "ip", "relay"]).await?;
        let flows = links::counters(&output);
        ensure!(!flows.is_empty() && flows.iter().all(|n| *n > 0), "{flows:?}");
        Ok(())
    });
    if used.await.is_err() {
        effect
            .problems
            .push("some traffic between directors did not pass through the relay".into());
    }
    links::set_hash_fields(&run.plan, links::HashFields::WithoutProtocol).await?;
    effect.done_ms = now_ms();
    Ok(effect)
}

/// Starts the relay process, which drops and delays the datagrams between directors, and returns its PID.
async fn start_relay(run: &Run, directors: &[(String, Ipv4Addr, Ipv4Addr)]) -> Result<u32> {
    let exe = std::env::current_exe()?.display().to_string();
    let list: Vec<String> = directors.iter().map(|(_, addr, _)| addr.to_string()).collect();
    let (list, log) = (list.join(","), run.plan.file("r1", "relay.log"));
    let argv = [exe.as_str(), "relay", "--directors", &list];
    std::fs::remove_file(&log).ok();
    let pid = spawn(&run.plan.router(), &argv, Priority::High, &log, &[]).await?;
    until("the relay is ready", DEFAULT_TIMEOUT, async || {
        ensure!(std::fs::read_to_string(&log)?.contains("ready"), "the relay has not started");
        Ok(())
    })
    .await?;
    Ok(pid)
}

/// Removes the relay, so that the directors communicate directly again.
pub async fn bypass_relay(run: &Run, pid: u32) -> Result<()> {
    run_in(&run.plan.router(), &["nft", "delete", "table", "ip", "relay"]).await?;
    signal(pid, Signal::SIGKILL)
}
