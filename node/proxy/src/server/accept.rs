//! Accepts connections and distributes them to the workers.
//!
//! One task accepts for all workers. If each worker accepted for itself, the first to wake would take a whole burst.

use std::io::ErrorKind;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::net::TcpListener;

use super::worker::{Command, Mailbox, Worker};
use crate::connection;
use crate::metrics::Refusal;

/// The pause after an error such as a lack of descriptors. Connections wait in the kernel's queue meanwhile.
const PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn run(listener: TcpListener, worker: Rc<Worker>, mailboxes: Vec<Mailbox>) {
    let shared = &worker.shared;
    let mut failing = false;
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    tracing::warn!("cannot accept connections: {error}");
                }
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        failing = false;
        if !shared.routing.load().is_lip(peer.ip().to_canonical()) {
            shared.metrics.refused(Refusal::NotFromLip);
            continue;
        }
        let Some(slot) = shared.admit() else {
            shared.metrics.refused(Refusal::ConnectionLimit);
            continue;
        };
        shared.accepted.fetch_add(1, Relaxed);
        if slot.worker == worker.index {
            connection::spawn(&worker, stream, slot);
        } else if let Ok(stream) = stream.into_std() {
            let _ = mailboxes[slot.worker].send(Command::Serve(stream, slot));
        }
    }
}
