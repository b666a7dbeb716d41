//! Keeps the connection to one director: sends the proxy's reports, and passes on the director's messages.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use holdfast_proxy::Handle;
use holdfast_schema::proxy::{
    CHARGE_INTERVAL, DirectorContact, DirectorMessage, HttpTraffic, ProxyMessage, ProxyReport,
    REPORT_INTERVAL, SILENCE_LIMIT,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::connection::{Credentials, Messages, send};

/// A director that has sent nothing for this long is no longer the source of the configuration.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of `Explain` requests in progress. Further requests are dropped, and time out at the director.
const QUESTIONS: usize = 16;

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
    pub server: Handle,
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
        let (answers, unsent) = mpsc::channel(QUESTIONS);
        tokio::select! {
            // Read first, because a director that closes the connection may have sent the reason.
            biased;
            failed = self.receive(reader, answers) => failed,
            failed = self.report(writer, unsent) => failed,
        }
    }

    async fn report(
        &self,
        mut writer: impl AsyncWrite + Unpin,
        mut answers: mpsc::Receiver<ProxyMessage>,
    ) -> Result<Infallible> {
        let mut outgoing = self.outgoing.clone();
        let (mut next_charges, mut reported) = (Instant::now(), None);
        loop {
            let Outgoing { mut report, source } = outgoing.borrow_and_update().clone();
            let is_source = source == Some(self.director.address);
            report.wants_config = is_source;
            send(&mut writer, &ProxyMessage::Report(report)).await?;
            let traffic = self.server.traffic();
            if reported.replace(traffic.clone()).is_none_or(|last| is_news(&last, &traffic)) {
                send(&mut writer, &ProxyMessage::Traffic(Arc::unwrap_or_clone(traffic))).await?;
            }
            let next_report = Instant::now() + REPORT_INTERVAL;
            loop {
                let charges = async move {
                    sleep_until(next_charges).await;
                    self.server.charges().await
                };
                let message = tokio::select! {
                    changed = outgoing.changed() => break changed?,
                    () = sleep_until(next_report) => break,
                    Some(answer) = answers.recv() => answer,
                    charges = charges, if is_source => {
                        next_charges = Instant::now() + CHARGE_INTERVAL;
                        ProxyMessage::Charges(charges)
                    }
                };
                send(&mut writer, &message).await?;
            }
        }
    }

    async fn dispatch(&self, message: DirectorMessage, answers: &mpsc::Sender<ProxyMessage>) {
        match message {
            DirectorMessage::Charges(charges) => self.server.charge(&charges),
            DirectorMessage::Explain { id, revision, front, query } => {
                let Ok(slot) = answers.clone().try_reserve_owned() else { return };
                let (server, mut outgoing) = (self.server.clone(), self.outgoing.clone());
                // Wait until the proxy has applied `revision`, because the query can overtake the configuration that it
                // refers to.
                tokio::spawn(timeout(SILENCE_LIMIT, async move {
                    if outgoing.wait_for(|state| state.report.revision >= revision).await.is_ok() {
                        slot.send(ProxyMessage::Explained {
                            id,
                            explanation: server.explain(front, &query).into(),
                        });
                    }
                }));
            }
            message => self.emit(Event::Message(message)).await,
        }
    }

    async fn receive(
        &self,
        reader: impl AsyncRead + Unpin,
        answers: mpsc::Sender<ProxyMessage>,
    ) -> Result<Infallible> {
        let mut messages = Messages::new(reader);
        let (mut last_data, mut silent) = (Instant::now(), false);
        loop {
            let waiting_since = last_data;
            let deadline = waiting_since + if silent { SILENCE_LIMIT } else { SILENT_AFTER };
            match timeout_at(deadline, messages.next(|| last_data = Instant::now())).await {
                Ok(message) => {
                    self.dispatch(message?, &answers).await;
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

/// Whether a director needs this reading. It sums the outcomes, so equal outcomes of a later reading are news too.
fn is_news(last: &Arc<HttpTraffic>, traffic: &Arc<HttpTraffic>) -> bool {
    last != traffic || !traffic.outcomes.is_empty() && !Arc::ptr_eq(last, traffic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_failures_are_reported_once_for_each_reading() {
        assert!(!is_news(&Arc::default(), &Arc::default()));
        let outcomes = [("web/".to_owned(), Default::default())].into();
        let reading = Arc::new(HttpTraffic { outcomes, ..Default::default() });
        assert!(!is_news(&reading, &reading));
        assert!(is_news(&reading, &Arc::new(HttpTraffic::clone(&reading))));
    }
}
