//! Reports changes of addresses, directors and backends to `notify-program` and `notify-url`. Each receiver has a queue,
//! so a slow one delays nothing else.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_common::text::abridged;
use holdfast_node_backends::health::failure::{Failure, MAX_REASON_CHARS};
use holdfast_node_backends::health::program::Programs;
use http_body_util::Full;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde::Serialize;
use tokio::sync::mpsc;

use super::features::Api;

/// The labels of the counters in `Features::notifications`.
pub const RESULTS: [&str; 3] = ["delivered", "failed", "dropped"];

/// The maximum number of events that wait for one receiver.
const QUEUE: usize = 256;

/// The time limit for one delivery.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of attempts to post one event, and the longest pause between two attempts.
const MAX_ATTEMPTS: u32 = 8;
const MAX_PAUSE_S: u64 = 300;

/// The JSON body that is posted to `notify-url`. `notify-program` receives the same values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Event {
    pub subject: &'static str,
    pub name: String,
    pub state: &'static str,
    pub director: String,
    pub time_s: u64,
    /// The event as a sentence. Chat services display this field.
    pub text: String,
}

async fn post(url: &str, events: &[Event]) -> anyhow::Result<http::response::Parts> {
    let mut body = serde_json::to_value(events.first())?;
    if events.len() > 1 {
        body["text"] =
            Vec::from_iter(events.iter().map(|event| event.text.as_str())).join("\n").into();
        body["events"] = serde_json::to_value(events)?;
    }
    let (builder, provider) = (HttpsConnectorBuilder::new(), holdfast_common::tls::provider());
    let request = http::Request::post(url).header(http::header::CONTENT_TYPE, "application/json");
    let request = request.body(Full::<Bytes>::from(serde_json::to_vec(&body)?))?;
    let client = Client::builder(TokioExecutor::new());
    let response = if url.starts_with("https:") {
        let connector = builder
            .with_provider_and_platform_verifier(provider)?
            .https_only()
            .enable_http1()
            .build();
        client.build(connector).request(request).await?
    } else {
        client.build_http().request(request).await?
    };
    Ok(response.into_parts().0)
}

async fn execute(api: &Api, program: &str, event: &Event) -> anyhow::Result<()> {
    let arguments = [event.subject, &event.name, event.state].map(str::to_owned);
    let variables =
        [("HOLDFAST_DIRECTOR", event.director.clone()), ("HOLDFAST_TEXT", event.text.clone())];
    let programs = Programs::of_daemon(&api.node.spec);
    match programs.run_named(program, &arguments, &variables).await {
        Err(Failure::Backend(cause) | Failure::Local(cause) | Failure::Setup(cause)) => {
            Err(anyhow::Error::msg(abridged(&cause, MAX_REASON_CHARS)))
        }
        _ => Ok(()),
    }
}

async fn in_time<T>(delivery: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, delivery)
        .await
        .map_err(|_| anyhow::anyhow!("no result within {TIMEOUT:?}"))?
}

fn warn(receiver: &str, event: &Event, error: &anyhow::Error) {
    tracing::warn!(receiver, event.text, error = format!("{error:#}"), "a notification failed");
}

async fn execute_all(api: Api, program: String, mut queue: mpsc::Receiver<Event>) {
    while let Some(event) = queue.recv().await {
        let result = in_time(execute(&api, &program, &event))
            .await
            .inspect_err(|error| warn("notify-program", &event, error));
        api.notifications[usize::from(result.is_err())].fetch_add(1, Ordering::Relaxed);
    }
}

/// Posts the queued events to `url`. Events are sent one per request, because a receiver may expect that. They are
/// batched only after the receiver has answered 429.
async fn post_all(url: &str, mut queue: mpsc::Receiver<Event>, results: &[AtomicU64; 3]) {
    while let Some(event) = queue.recv().await {
        let (mut events, mut has_failed) = (vec![event], true);
        for attempt in 1..=MAX_ATTEMPTS {
            let response = in_time(post(url, &events))
                .await
                .inspect_err(|error| warn("notify-url", &events[0], error))
                .ok();
            let status = response.as_ref().map(|response| response.status.as_u16());
            has_failed = !matches!(status, Some(200..300));
            if let Some(status) = status.filter(|_| has_failed) {
                warn("notify-url", &events[0], &anyhow::anyhow!("HTTP status {status}"));
            }
            if attempt == MAX_ATTEMPTS || !matches!(status, None | Some(429 | 500..)) {
                break;
            }
            let demanded_s = response.and_then(|r| {
                r.headers.get(http::header::RETRY_AFTER)?.to_str().ok()?.parse().ok()
            });
            // Add jitter to the pause, because all directors post at the same time and would otherwise retry together.
            let pause =
                Duration::from_secs(demanded_s.unwrap_or(1 << (attempt - 1)).min(MAX_PAUSE_S));
            tokio::time::sleep(pause.mul_f64(1.0 + rand::random::<f64>())).await;
            events.extend(
                std::iter::from_fn(|| {
                    status.filter(|s| *s == 429).and_then(|_| queue.try_recv().ok())
                })
                .take(QUEUE),
            );
        }
        results[usize::from(has_failed)].fetch_add(events.len() as u64, Ordering::Relaxed);
    }
}

/// One event queue for each receiver configured in the node file.
pub(super) struct Receivers(Vec<mpsc::Sender<Event>>);

impl Receivers {
    pub fn start(api: &Api) -> Receivers {
        let mut senders = Vec::new();
        let mut queue = || {
            let (sender, queue) = mpsc::channel(QUEUE);
            senders.push(sender);
            queue
        };
        if let Some(program) = api.node.spec.notify_program.clone() {
            tokio::spawn(execute_all(api.clone(), program, queue()));
        }
        if let Some(url) = api.node.spec.notify_url.clone() {
            let (api, queue) = (api.clone(), queue());
            tokio::spawn(async move { post_all(&url, queue, &api.notifications).await });
        }
        Receivers(senders)
    }

    pub fn send(&self, api: &Api, event: &Event) {
        let dropped = self.0.iter().filter(|queue| queue.try_send(event.clone()).is_err()).count();
        api.notifications[2].fetch_add(dropped as u64, Ordering::Relaxed);
    }
}

/// Warns of a `notify-program` that does not exist.
pub fn warning(spec: &holdfast_config::NodeSpec) -> Option<String> {
    let path = spec.check_programs.as_ref()?.join(spec.notify_program.as_ref()?);
    (!path.is_file())
        .then(|| format!("`notify-program` cannot run, because {} is not a file", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_event_is_repeated_and_joined_after_a_rate_limit() {
        let texts = std::sync::Arc::new(parking_lot::Mutex::new(Vec::new()));
        let received = texts.clone();
        let receiver = axum::routing::post(move |body: axum::Json<serde_json::Value>| async move {
            received.lock().push(body["text"].clone());
            let status = [404, 503, 429, 200][received.lock().len() - 1];
            (http::StatusCode::from_u16(status).unwrap(), [("retry-after", "0")])
        });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/", receiver)).into_future());
        let ((sender, queue), results) = (mpsc::channel(QUEUE), Default::default());
        for text in ["a", "b", "c"].map(String::from) {
            let (subject, name, state, director, time_s) = Default::default();
            sender.try_send(Event { subject, name, state, director, time_s, text }).unwrap();
        }
        drop(sender);
        post_all(&url, queue, &results).await;
        assert_eq!(*texts.lock(), ["a", "b", "b", "b\nc"]);
        assert_eq!(results.map(AtomicU64::into_inner), [2, 1, 0]);
    }
}
