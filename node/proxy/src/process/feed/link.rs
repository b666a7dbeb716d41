//! Keeps the connection to one director: sends the proxy's reports, and passes on the director's messages.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use holdfast_schema::proxy::{
    DirectorContact, DirectorMessage, ProxyMessage, ProxyReport, REPORT_INTERVAL, SILENCE_LIMIT,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connection::{Credentials, Messages, send};

/// A director that has sent nothing for this long is no longer the source of the configuration.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// The pause before a new connection.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(300);

/// The state that every link reports to its director.
#[derive(Clone, Default)]
pub struct Outgoing {
    pub report: ProxyReport,
    /// The director from which the proxy requests the configuration.
    pub source: Option<SocketAddr>,
}

/// An event that a link passes to the feed.
pub enum Event {
    Message(DirectorMessage),
    /// The director is unreachable or silent, for the given reason.
    Lost(String),
}

/// The task of one link.
pub struct Link {
    /// Distinguishes this link's events from those of an earlier link to the same director.
    pub id: u64,
    pub director: DirectorContact,
    pub credentials: Arc<Credentials>,
    pub outgoing: watch::Receiver<Outgoing>,
    pub events: mpsc::Sender<(u64, Event)>,
}

impl Link {
    /// Connects after `pause`, and again after each failure, until the task is aborted.
    pub async fn run(self, mut pause: Duration) {
        loop {
            sleep(pause).await;
            let Err(error) = self.exchange().await;
            self.emit(Event::Lost(format!("{error:#}"))).await;
            pause = RECONNECT_PAUSE;
        }
    }

    async fn emit(&self, event: Event) {
        // The receiver is closed only when the process exits.
        let _ = self.events.send((self.id, event)).await;
    }

    async fn exchange(&self) -> Result<Infallible> {
        let (reader, writer) = tokio::io::split(self.credentials.connect(&self.director).await?);
        tokio::select! {
            // Read first, because a director that closes the connection may have sent the reason.
            biased;
            failed = self.receive(reader) => failed,
            failed = self.report(writer) => failed,
        }
    }

    async fn report(&self, mut writer: impl AsyncWrite + Unpin) -> Result<Infallible> {
        let mut outgoing = self.outgoing.clone();
        loop {
            let Outgoing { mut report, source } = outgoing.borrow_and_update().clone();
            report.wants_config = source == Some(self.director.address);
            send(&mut writer, &ProxyMessage::Report(report)).await?;
            if let Ok(changed) = timeout(REPORT_INTERVAL, outgoing.changed()).await {
                changed?;
            }
        }
    }

    async fn receive(&self, reader: impl AsyncRead + Unpin) -> Result<Infallible> {
        let mut messages = Messages::new(reader);
        let (mut last_data, mut silent) = (Instant::now(), false);
        loop {
            let waiting_since = last_data;
            let deadline = waiting_since + if silent { SILENCE_LIMIT } else { SILENT_AFTER };
            match timeout_at(deadline, messages.next(|| last_data = Instant::now())).await {
                Ok(message) => {
                    self.emit(Event::Message(message?)).await;
                    (last_data, silent) = (Instant::now(), false);
                }
                // A long message is still arriving.
                Err(_) if last_data > waiting_since => {}
                Err(_) if silent => bail!("it does not respond"),
                Err(_) => {
                    silent = true;
                    self.emit(Event::Lost("it does not respond".to_owned())).await;
                }
            }
        }
    }
}
