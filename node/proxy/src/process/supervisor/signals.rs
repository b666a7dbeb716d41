//! Receives the operator's signals.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The action that a signal requests.
pub enum Order {
    Stop,
    Upgrade,
}

/// The handlers of all signals that would otherwise end the process.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    user2: Signal,
}

impl Signals {
    pub fn install() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            user2: signal(SignalKind::user_defined2())?,
        })
    }

    pub async fn next(&mut self) -> Order {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => Order::Stop,
            _ = self.interrupt.recv() => Order::Stop,
            _ = self.hangup.recv() => Order::Upgrade,
            _ = self.user2.recv() => Order::Upgrade,
        }
    }
}
