//! Runs a thread that probes whether the routers can deliver traffic without this director's routes; see
//! [handover](super::handover).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_node_cluster::Node;
use tokio::sync::watch;

use super::handover::{Evidence, Handover};
use super::socket::Prober;

const ROUND: Duration = Duration::from_millis(100);

/// The running probes. Dropping this value ends them.
pub struct HandoverProbes(watch::Receiver<Handover>);

impl HandoverProbes {
    /// Starts the probes.
    pub fn start(node: Arc<Node>) -> HandoverProbes {
        let (sender, receiver) = watch::channel(Handover::Starting);
        tokio::task::spawn_blocking(move || {
            if let Err(error) = probe(&node, &sender) {
                tracing::warn!(%error, "cannot verify that the traffic moves to other directors");
            }
            sender.send_replace(Handover::Complete);
            node.notify();
        });
        HandoverProbes(receiver)
    }

    /// The latest result.
    pub fn state(&self) -> Handover {
        self.0.borrow().clone()
    }
}

fn probe(node: &Node, sender: &watch::Sender<Handover>) -> io::Result<()> {
    let (mut prober, mut probed) = (Prober::open()?, None::<(_, Evidence, u64)>);
    while let (Some(cluster), Some(me), false) = (node.cluster(), node.me(), sender.is_closed()) {
        let network = node.network.borrow().clone();
        let routers = prober.routers(&network, node.spec.announce.as_ref())?;
        let vips = node.summaries.offered_vips(&cluster);
        let addresses = (vips, Vec::from_iter(cluster.lips.keys().copied()));
        // Start over when the addresses change, because the probes for a removed address would count as lost.
        probed.take_if(|(earlier, ..)| *earlier != addresses);
        let (_, evidence, token) = probed.get_or_insert_with(|| {
            let evidence = Evidence::new(me.0 as u16, &routers, &addresses.0, &addresses.1);
            (addresses, evidence, rand::random())
        });
        let received =
            prober.exchange((&evidence.probes, *token), evidence.due(), Instant::now() + ROUND);
        let state = evidence.record(&received.answered, &routers);
        if sender.send_replace(state.clone()) != state {
            node.notify();
        }
    }
    Ok(())
}
