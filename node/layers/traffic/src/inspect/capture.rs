//! Runs this director's part of a packet capture, and ends a capture whose time is up or whose reader has gone.

use std::collections::HashMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_admin::{
    Blob, CAPTURE_LEASE_MS, CaptureBatch, CaptureSpec, CaptureStep, CapturedPacket, MAX_CAPTURE_MS,
    SNAP_LENGTHS,
};
use holdfast_director::capture::{Capture, Record};
use holdfast_director::core::Verdict;
use holdfast_director::inspect::{Filter, SessionFacts};
use holdfast_director::tables::ForwardingTables;
use holdfast_node_os::clock::{mono_ms, mono_ns};
use holdfast_schema::cluster::{BackendId, ClusterState};
use holdfast_schema::session::ForwardingMode;
use parking_lot::Mutex;

use super::Inspector;
use super::{NOT_FORWARDING, backend_name};
use crate::forward::Forwarder;

/// The size at which a batch ends. Batches are small, because they share a connection with urgent peer messages.
const BATCH_BYTES: usize = 128 << 10;
/// How often a capture's deadline and lease are checked.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// This director's capture, if one is running or still has packets to deliver.
#[derive(Default)]
pub struct CurrentCapture(Mutex<Option<Running>>);

struct Running {
    id: u32,
    capture: Capture,
    /// The Unix time at which the monotonic clock was 0.
    unix_ns_at_zero: u64,
    deadline_ms: u64,
    read_ms: u64,
    stopped: bool,
    /// The XDP program's number of drops at the start, and after the end the number during the capture.
    xdp_drops: u64,
    backend_names: HashMap<BackendId, String>,
}

/// Checks the bounds of a capture, and returns the cause if one is invalid.
pub fn check_bounds(spec: &CaptureSpec) -> Result<(), String> {
    if !SNAP_LENGTHS.contains(&spec.snap_length) {
        let (least, most) = SNAP_LENGTHS.into_inner();
        return Err(format!("the snap length must be from {least} to {most} bytes"));
    }
    if !(1..=MAX_CAPTURE_MS).contains(&spec.duration_ms) {
        return Err(format!("the duration must be from 1 to {MAX_CAPTURE_MS} ms"));
    }
    Ok(())
}

fn xdp_drops(forwarder: &Forwarder) -> u64 {
    let steer = forwarder.counters().map(|counters| counters.steer).unwrap_or_default();
    steer.dropped_denied
        + steer.dropped_malformed
        + steer.dropped_no_socket
        + steer.dropped_vlan
        + steer.dropped_overload
}

pub(super) fn start(inspector: &Arc<Inspector>, id: u32, spec: &CaptureSpec) -> Result<(), String> {
    check_bounds(spec)?;
    let forwarder = inspector.forwarder.get().ok_or(NOT_FORWARDING)?;
    let filter = Filter::parse(&spec.filter, &forwarder.tables()).map_err(|e| e.to_string())?;
    let mut current = inspector.capture.0.lock();
    if let Some(other) = &*current {
        let left_s = other.deadline_ms.saturating_sub(mono_ms()).div_ceil(1_000);
        return Err(format!("another capture is running there for up to {left_s} s more"));
    }
    let capture =
        forwarder.capture(&filter, spec.snap_length as usize).map_err(|e| e.to_string())?;
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    *current = Some(Running {
        id,
        capture,
        unix_ns_at_zero: (unix.as_nanos() as u64).wrapping_sub(mono_ns()),
        deadline_ms: mono_ms() + u64::from(spec.duration_ms),
        read_ms: mono_ms(),
        stopped: false,
        xdp_drops: xdp_drops(forwarder),
        backend_names: HashMap::new(),
    });
    tracing::info!(id, filter = ?spec.filter, duration_ms = spec.duration_ms, "packet capture started");
    tokio::spawn(watch(inspector.clone(), id));
    Ok(())
}

/// Stops the capture at its deadline, and removes it when it is no longer read.
async fn watch(inspector: Arc<Inspector>, id: u32) {
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let inspector = inspector.clone();
        let remains = tokio::task::spawn_blocking(move || {
            let mut current = inspector.capture.0.lock();
            let Some(running) = current.as_mut().filter(|running| running.id == id) else {
                return false;
            };
            if mono_ms() >= running.read_ms + CAPTURE_LEASE_MS {
                running.stop(&inspector, "it is no longer read");
                *current = None;
            } else if mono_ms() >= running.deadline_ms {
                running.stop(&inspector, "its time is up");
            }
            current.is_some()
        });
        if !remains.await.unwrap_or(false) {
            return;
        }
    }
}

pub(super) fn read(
    inspector: &Inspector,
    id: u32,
    step: CaptureStep,
) -> Result<CaptureBatch, String> {
    let (forwarder, cluster) =
        inspector.forwarder.get().zip(inspector.node.cluster()).ok_or(NOT_FORWARDING)?;
    let mut current = inspector.capture.0.lock();
    let running = current.as_mut().filter(|running| running.id == id).ok_or_else(|| {
        let seconds = CAPTURE_LEASE_MS / 1_000;
        format!("its daemon has restarted, or the capture was not read for {seconds} s")
    })?;
    if step != CaptureStep::Continue {
        running.stop(inspector, "the operator ended it");
    } else if mono_ms() >= running.deadline_ms {
        running.stop(inspector, "its time is up");
    }
    running.read_ms = mono_ms();
    let mut batch = match step {
        CaptureStep::Abort => CaptureBatch::default(),
        CaptureStep::Continue | CaptureStep::Finish => running.take(&cluster, &forwarder.tables()),
    };
    batch.lost = running.capture.lost();
    if running.stopped && !batch.more {
        (batch.ended, batch.dropped_in_xdp) = (true, running.xdp_drops);
        *current = None;
    }
    Ok(batch)
}

impl Running {
    fn stop(&mut self, inspector: &Inspector, cause: &str) {
        if !std::mem::replace(&mut self.stopped, true) {
            self.capture.stop();
            self.xdp_drops =
                inspector.forwarder.get().map_or(0, xdp_drops).saturating_sub(self.xdp_drops);
            tracing::info!(id = self.id, lost = self.capture.lost(), cause, "packet capture ended");
        }
    }

    fn take(&mut self, cluster: &ClusterState, tables: &ForwardingTables) -> CaptureBatch {
        let complete_until_ns = self.unix_ns_at_zero.wrapping_add(mono_ns());
        let (mut batch, mut size) = (CaptureBatch { complete_until_ns, ..Default::default() }, 0);
        while let Some((record, bytes)) = self.capture.take() {
            let comment = self.comment(&record, cluster, tables);
            let time_ns = self.unix_ns_at_zero.wrapping_add(record.time_ns);
            size += bytes.len() + comment.len();
            let (stage, length, bytes) = (record.stage, record.length, Blob(bytes));
            batch.packets.push(CapturedPacket { time_ns, stage, length, bytes, comment });
            if size >= BATCH_BYTES {
                (batch.more, batch.complete_until_ns) = (true, time_ns);
                break;
            }
        }
        batch
    }

    fn comment(
        &mut self,
        record: &Record,
        cluster: &ClusterState,
        tables: &ForwardingTables,
    ) -> String {
        let session = record.session.map(|session| self.describe(&session, cluster, tables));
        let event = match record.verdict {
            Verdict::Transmit => return session.unwrap_or_else(|| "no session".to_owned()),
            Verdict::Parked => "held until its session or backend is known".to_owned(),
            Verdict::Drop(reason) => format!("dropped {}: {}", reason.label(), reason.help()),
        };
        session.map_or(event.clone(), |session| format!("{session}; {event}"))
    }

    fn describe(
        &mut self,
        session: &SessionFacts,
        cluster: &ClusterState,
        tables: &ForwardingTables,
    ) -> String {
        let SessionFacts { key, reply, listener, backend, mode, flags } = *session;
        let listener =
            tables.listener_by_id(listener).map_or("removed", |listener| &*listener.name);
        let name =
            self.backend_names.entry(backend).or_insert_with(|| backend_name(cluster, backend));
        let mut text = format!("session {key}, listener {listener}, backend {name}");
        let _ = match mode {
            ForwardingMode::FullNat => {
                write!(text, " {} from {}", reply.source(), reply.destination())
            }
            ForwardingMode::Dnat => write!(text, " {}", reply.source()),
            ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel => {
                write!(text, " by {}", mode.word())
            }
        };
        text + ", " + flags.state_name()
    }
}
