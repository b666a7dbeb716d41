//! Implements `holdfast-backend run`, the daemon that updates the BPF maps and exports counters. Packet processing does
//! not depend on the daemon.
//!
//! The daemon periodically fetches the cluster's facts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use holdfast_common::metrics::Metric;
use holdfast_common::server::serve_metrics;
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::agent::Agent;
use crate::config::{Config, Source};
use crate::counters::exposition;
use crate::maps::Maps;
use crate::source::fetch;

/// The daemon's own metrics, which are exported together with the counters of the BPF programs.
#[derive(Default)]
struct Health {
    /// The time at which the facts were last applied, in seconds since the daemon started. 0 means never.
    applied_at: AtomicU64,
    revision: AtomicU64,
    failures: AtomicU64,
}

/// Runs the daemon until SIGTERM or SIGINT. The BPF programs stay attached afterwards, so they keep showing servers the
/// clients' addresses while the daemon restarts.
pub async fn run(config: Config) -> anyhow::Result<()> {
    let started = Instant::now();
    let health = Arc::new(Health::default());
    let listener = match config.metrics {
        Some(address) => Some(TcpListener::bind(address).await.with_context(|| {
            format!("cannot serve metrics at {address}; set `metrics` to another address")
        })?),
        None => None,
    };
    let initial_facts = match fetch(&config.source).await {
        Ok(facts) => Some(facts),
        // An unreadable facts file is a fatal error. Unreachable directors are not, because they may come back.
        Err(error) if matches!(config.source, Source::File(_)) => return Err(error),
        Err(error) => {
            tracing::warn!("{error:#}; continuing with the previous facts");
            health.failures.fetch_add(1, Ordering::Relaxed);
            None
        }
    };
    let (source, refresh, pins) = (config.source.clone(), config.refresh, config.pins.clone());
    let mut agent = Agent::start(config, initial_facts.as_ref()).await?;
    if let Some(facts) = &initial_facts {
        record_success(&health, started, facts.revision);
    }
    if let Some(listener) = listener {
        tracing::info!("metrics at http://{}/metrics", listener.local_addr()?);
        let health = health.clone();
        let scrape = move || metrics(&pins, started, &health).map_err(|e| format!("{e:#}"));
        tokio::spawn(serve_metrics(listener, scrape, |_| None));
    }
    // Ignore errors, because the daemon may be running without systemd.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    tracing::info!("attached");

    let (mut terminate, mut interrupt) =
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut last_error = String::new();
    loop {
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            () = tokio::time::sleep(refresh) => {}
        }
        let result = match fetch(&source).await {
            Ok(facts) => agent.update(&facts).await.map(|()| facts.revision),
            Err(error) => Err(error),
        };
        match result {
            Ok(revision) => {
                record_success(&health, started, revision);
                if !last_error.is_empty() {
                    tracing::info!("refreshing the facts succeeded again");
                    last_error.clear();
                }
            }
            Err(error) => {
                health.failures.fetch_add(1, Ordering::Relaxed);
                // Log a repeated error only once.
                let text = format!("{error:#}");
                if text != last_error {
                    tracing::error!("{text}");
                    last_error = text;
                }
            }
        }
    }
}

fn record_success(health: &Health, started: Instant, revision: u64) {
    health.revision.store(revision, Ordering::Relaxed);
    health.applied_at.store(started.elapsed().as_secs().max(1), Ordering::Relaxed);
}

fn metrics(pins: &std::path::Path, started: Instant, health: &Health) -> anyhow::Result<String> {
    let maps = Maps::open(pins)?;
    let mut text = exposition(|counter| maps.count(counter))?;
    let applied_at = Duration::from_secs(health.applied_at.load(Ordering::Relaxed));
    let age = if applied_at.is_zero() {
        f64::INFINITY
    } else {
        (started.elapsed() - applied_at).as_secs_f64()
    };
    for (name, kind, help, value) in [
        (
            "facts_age_seconds",
            "gauge",
            "Time since the cluster's facts were last applied in full.",
            if age.is_infinite() { "+Inf".to_owned() } else { format!("{age:.1}") },
        ),
        (
            "facts_revision",
            "gauge",
            "Revision of the facts that are currently applied.",
            health.revision.load(Ordering::Relaxed).to_string(),
        ),
        (
            "refresh_failures_total",
            "counter",
            "Failed attempts to fetch or apply the facts.",
            health.failures.load(Ordering::Relaxed).to_string(),
        ),
    ] {
        let name = format!("holdfast_backend_{name}");
        text.put(Metric { name: &name, kind, labels: &[], help }, &[], value);
    }
    Ok(text.text())
}
