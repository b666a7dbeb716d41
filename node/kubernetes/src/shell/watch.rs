//! Lists and watches one kind of object. Unlike kube's watcher, this module reports when a watch is interrupted and
//! when it recovers. The controller uses these reports to decide whether it is ready, and whether it may delete
//! services.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::{AsyncBufReadExt, StreamExt};
use kube::api::ListParams;
use serde_json::Value;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep, sleep_until};

use super::api_server::{ApiServer, Error, random, within};
use super::status::{Part, Status};
use crate::core::objects::{Kind, Object};
use crate::core::reconcile::action::Update;

/// The server ends each watch after this time, so a watch that lasts longer has lost its connection.
const WATCH_SECONDS: u64 = 20;
const WATCH_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS + 5);
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(8);
const PAGE_SIZE: u32 = 500;

fn path(kind: Kind) -> &'static str {
    match kind {
        Kind::Service => "/api/v1/services",
        Kind::EndpointSlice => "/apis/discovery.k8s.io/v1/endpointslices",
        Kind::Node => "/api/v1/nodes",
    }
}

/// The label selector, which excludes the EndpointSlices of headless Services. Those slices can be large, and never
/// belong to a load balancer.
fn selector(kind: Kind) -> Option<&'static str> {
    (kind == Kind::EndpointSlice).then_some("!service.kubernetes.io/headless")
}

pub struct Watch {
    pub api: ApiServer,
    pub kind: Kind,
    pub updates: Sender<Update>,
    pub status: Status,
}

impl Watch {
    pub async fn run(self) -> Infallible {
        let mut pause = MIN_PAUSE;
        loop {
            let started = Instant::now();
            let Err(error) = self.follow().await;
            self.send(Update::Interrupted(self.kind)).await;
            self.status.report(
                Part::Watch(self.kind),
                Some(format!("cannot watch {:?}s: {}", self.kind, error.message)),
            );
            pause =
                if started.elapsed() > MAX_PAUSE { MIN_PAUSE } else { MAX_PAUSE.min(pause * 2) };
            sleep(pause.max(error.retry_after) + pause * (random() % 50) as u32 / 100).await;
        }
    }

    async fn send(&self, update: Update) {
        // Ignore the error, because the receiver is closed only while this task is being aborted.
        let _ = self.updates.send(update).await;
    }

    async fn follow(&self) -> Result<Infallible, Error> {
        let mut version = self.list().await?;
        loop {
            let earliest = Instant::now() + MIN_PAUSE;
            match within(WATCH_TIMEOUT, self.watch(&mut version)).await {
                // Status 410 means that the resource version has expired. That is routine, so list again without
                // reporting an interruption.
                Err(Error { status: Some(410), .. }) => version = self.list().await?,
                result => result?,
            }
            sleep_until(earliest).await;
        }
    }

    /// Sends the listing once all its pages have arrived, and returns its resource version.
    async fn list(&self) -> Result<String, Error> {
        let (objects, version) = Watch::list_all(&self.api, self.kind).await?;
        self.send(Update::Listed(self.kind, objects)).await;
        Ok(version)
    }

    /// Fetches all pages of a listing. Returns the objects and their resource version.
    pub async fn list_all(api: &ApiServer, kind: Kind) -> Result<(Vec<Object>, String), Error> {
        let (mut objects, mut parameters) = (Vec::new(), ListParams::default().limit(PAGE_SIZE));
        parameters.label_selector = selector(kind).map(str::to_owned);
        loop {
            let request =
                kube::core::Request::new(path(kind)).list(&parameters).map_err(Error::other)?;
            let page = api.get(&request.uri().to_string()).await?;
            let version = version_of(&page)?;
            for item in page["items"].as_array().into_iter().flatten() {
                objects.push(kind.parse(item).map_err(Error::other)?);
            }
            match page["metadata"]["continue"].as_str() {
                Some("") | None => return Ok((objects, version)),
                Some(token) => parameters = parameters.continue_token(token),
            }
        }
    }

    async fn watch(&self, version: &mut String) -> Result<(), Error> {
        let query = format!(
            "watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}&labelSelector={}",
            selector(self.kind).unwrap_or_default()
        );
        let mut lines =
            pin!(self.api.stream(&format!("{}?{query}", path(self.kind))).await?.lines());
        self.status.report(Part::Watch(self.kind), None);
        while let Some(line) = lines.next().await {
            let event: Value =
                serde_json::from_str(&line.map_err(Error::other)?).map_err(Error::other)?;
            let object = || self.kind.parse(&event["object"]).map_err(Error::other);
            match event["type"].as_str() {
                Some("ADDED" | "MODIFIED") => self.send(Update::Changed(object()?)).await,
                Some("DELETED") => self.send(Update::Deleted(object()?)).await,
                Some("BOOKMARK") => {}
                _ => {
                    let status =
                        event["object"]["code"].as_u64().and_then(|code| code.try_into().ok());
                    return Err(Error { status, ..Error::other(&event["object"]["message"]) });
                }
            }
            *version = version_of(&event["object"])?;
        }
        Ok(())
    }
}

fn version_of(object: &Value) -> Result<String, Error> {
    let version = object["metadata"]["resourceVersion"].as_str();
    version.map(str::to_owned).ok_or_else(|| Error::other("the response has no resource version"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Runs a watch against a mock server. Each item of `script` holds a text that the request must contain, and the
    /// response's status and body. Returns the updates that precede the last request.
    async fn updates(script: &[(&str, u16, Value)]) -> Vec<String> {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let kubeconfig = json!({
            "clusters": [{ "name": "a", "cluster": { "server": format!("http://{}", server.local_addr().unwrap()) } }],
            "contexts": [{ "name": "a", "context": { "cluster": "a" } }],
            "current-context": "a",
        });
        let (_open, file) = crate::shell::temporary_file();
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        let api = ApiServer::new(Some(file.as_ref())).await.unwrap();
        let (updates, mut received) = tokio::sync::mpsc::channel(16);
        tokio::spawn(Watch { api, kind: Kind::Node, updates, status: Status::default() }.run());
        for (expected, status, body) in script {
            let (mut stream, _) =
                tokio::time::timeout(WATCH_TIMEOUT, server.accept()).await.unwrap().unwrap();
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap().into());
            }
            assert!(request.contains(expected), "{request}");
            stream
                .write_all(format!("HTTP/1.0 {status} -\r\n\r\n{body}\n").as_bytes())
                .await
                .unwrap();
        }
        let describe = |update| match update {
            Update::Listed(_, objects) => format!("listed {}", objects.len()),
            Update::Changed(_) => "changed".into(),
            Update::Deleted(_) => "deleted".into(),
            Update::Interrupted(_) => "interrupted".into(),
        };
        std::iter::from_fn(|| received.try_recv().ok()).map(describe).collect()
    }

    fn page(next: &str) -> Value {
        json!({ "metadata": { "resourceVersion": "1", "continue": next }, "items": [{}] })
    }

    #[tokio::test]
    async fn incomplete_listing_is_never_reported() {
        let script = [
            ("limit=500 ", 200, page("second")),
            ("continue=second", 410, json!({ "code": 410 })),
            ("limit=500 ", 200, json!({})),
            ("limit=500 ", 200, page("second")),
            ("continue=second", 200, page("")),
            ("watch=true", 200, Value::Null),
        ];
        assert_eq!(updates(&script).await, ["interrupted", "interrupted", "listed 2"]);
    }

    #[tokio::test]
    async fn watch_resumes_until_its_version_expires() {
        let event = |kind, version| json!({ "type": kind, "object": { "metadata": { "resourceVersion": version } } });
        let script = [
            ("limit=500", 200, page("")),
            ("resourceVersion=1", 200, event("ADDED", "2")),
            ("resourceVersion=2", 200, event("BOOKMARK", "3")),
            ("resourceVersion=3", 200, event("DELETED", "4")),
            ("resourceVersion=4", 200, json!({ "type": "ERROR", "object": { "code": 410 } })),
            ("limit=500", 200, page("")),
            ("resourceVersion=1", 200, Value::Null),
        ];
        assert_eq!(updates(&script).await, ["listed 1", "changed", "deleted", "listed 1"]);
    }
}
