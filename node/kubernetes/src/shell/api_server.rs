//! Sends requests to Kubernetes' API server. They use untyped JSON, because the controller needs few fields, and the
//! generated types are slow to compile.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::AsyncBufRead;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderValue, Method, Request};
use k8s_openapi::jiff::Timestamp;
use kube::config::{Config, KubeConfigOptions, Kubeconfig, KubeconfigError};
use serde_json::{Value, json};

use crate::core::notice::Notice;
use crate::core::objects::Metadata;
use crate::core::reconcile::action::{Outcome, Write};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

const MAX_SERIES: usize = 4_096;

type Series = HashMap<(String, String), (String, u32)>;

/// A failed request.
pub struct Error {
    /// The HTTP status, if the server responded.
    pub status: Option<u16>,
    pub message: String,
    /// The pause that the server demands.
    pub retry_after: Duration,
}

impl Error {
    pub fn other(message: impl ToString) -> Error {
        Error { status: None, message: message.to_string(), retry_after: Duration::ZERO }
    }
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Error {
        match error {
            kube::Error::Api(status) if status.code == 401 => Error::other(
                "the API server rejects the credentials; renew the kubeconfig or the service account, and restart",
            ),
            kube::Error::Api(status) => {
                let seconds = status
                    .details
                    .as_ref()
                    .map_or(0, |details| details.retry_after_seconds.min(60));
                Error {
                    status: Some(status.code),
                    message: status.message,
                    retry_after: Duration::from_secs(seconds.into()),
                }
            }
            error => Error::other(format!(
                "the request to the API server failed: {}",
                anyhow!(error).root_cause()
            )),
        }
    }
}

/// Limits the duration of an exchange with the API server.
pub async fn within<T>(
    limit: Duration,
    exchange: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let silent =
        |_| Error::other(format!("the API server did not respond within {} s", limit.as_secs()));
    tokio::time::timeout(limit, exchange).await.map_err(silent)?
}

/// The current time as a `MicroTime`.
pub fn timestamp() -> Value {
    format!("{:.6}", Timestamp::now()).into()
}

pub fn random() -> u64 {
    RandomState::new().hash_one(())
}

#[derive(Clone)]
pub struct ApiServer {
    client: kube::Client,
    /// The name of this process in the Lease and in Events.
    pub instance: String,
    /// The name and the repeat count of each recent Event. The key is the Service's UID and the Event's note.
    series: Arc<Mutex<Series>>,
}

impl ApiServer {
    pub async fn new(kubeconfig: Option<&Path>) -> anyhow::Result<ApiServer> {
        let mut proxies = Vec::new();
        let mut config = match kubeconfig {
            Some(path) => {
                let unusable = |error| {
                    anyhow!("cannot use the kubeconfig {}: {}", path.display(), describe(error))
                };
                let file = Kubeconfig::read_from(path).map_err(unusable)?;
                proxies.extend(file.clusters.iter().filter_map(|named| {
                    named.cluster.as_ref()?.proxy_url.as_ref()?.parse::<http::Uri>().ok()
                }));
                Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
                    .await
                    .map_err(unusable)?
            }
            None => Config::incluster().map_err(|error| {
                anyhow!("there is no service account ({error}); outside a pod, use --kubeconfig")
            })?,
        };
        // Use a proxy only if the kubeconfig names it. Discard a proxy that kube has taken from $HTTPS_PROXY, because
        // kube ignores $NO_PROXY.
        config.proxy_url.take_if(|url| !proxies.contains(url));
        // The callers repeat requests themselves, within their deadlines.
        config.default_retry = false;
        let agent = concat!("holdfast-kubernetes/", env!("CARGO_PKG_VERSION"));
        config.headers.push((USER_AGENT, HeaderValue::from_static(agent)));
        tracing::info!(server = %config.cluster_url, "connecting to Kubernetes");
        let client = config.try_into().context("cannot use the credentials for Kubernetes")?;
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Ok(ApiServer {
            client,
            instance: format!("{}_{:016x}", host.trim(), random()),
            series: Arc::default(),
        })
    }

    pub fn default_namespace(&self) -> &str {
        self.client.default_namespace()
    }

    pub async fn get(&self, path: &str) -> Result<Value, Error> {
        self.send(Method::GET, path, None).await
    }

    pub async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Error> {
        let format = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = Request::builder().method(method).uri(path).header(CONTENT_TYPE, format);
        let request = request
            .body(body.map(Value::to_string).unwrap_or_default().into_bytes())
            .map_err(Error::other)?;
        within(REQUEST_TIMEOUT, async { Ok(self.client.request(request).await?) }).await
    }

    pub async fn stream(&self, path: &str) -> Result<impl AsyncBufRead + use<>, Error> {
        Ok(self
            .client
            .request_stream(Request::get(path).body(Vec::new()).map_err(Error::other)?)
            .await?)
    }

    pub async fn write(&self, service: &Metadata, write: &Write) -> Outcome {
        let Metadata { namespace, name, resource_version, .. } = service;
        let path = format!("/api/v1/namespaces/{namespace}/services/{name}");
        let mut patch = json!({ "metadata": { "resourceVersion": resource_version } });
        let result = match write {
            Write::Finalizers(finalizers) => {
                patch["metadata"]["finalizers"] = json!(finalizers);
                self.send(Method::PATCH, &path, Some(&patch)).await
            }
            Write::Status(ingress, conditions) => {
                let mut conditions = conditions.clone();
                for time in conditions
                    .iter_mut()
                    .filter_map(|c| c.get_mut("lastTransitionTime"))
                    .filter(|time| time.is_null())
                {
                    *time = timestamp();
                }
                patch["status"]["conditions"] = conditions.into();
                if let Some(ingress) = ingress {
                    patch["status"]["loadBalancer"]["ingress"] = json!(ingress);
                }
                self.send(Method::PATCH, &(path + "/status"), Some(&patch)).await
            }
            Write::Event(notice) => self.record(service, notice).await,
        };
        match result {
            Ok(_) => Outcome::Done(None),
            Err(Error { status: Some(404 | 409), .. }) => Outcome::Conflict,
            Err(Error { status: Some(400 | 403 | 422), message, .. }) => Outcome::Refused(message),
            Err(error) => {
                tokio::time::sleep(error.retry_after).await;
                Outcome::Failed(error.message)
            }
        }
    }

    /// Creates an Event. If the Service has a recent Event with the same note, increments that Event's count instead.
    async fn record(&self, service: &Metadata, notice: &Notice) -> Result<Value, Error> {
        let path = format!("/apis/events.k8s.io/v1/namespaces/{}/events", service.namespace);
        let (key, series) = ((service.uid.clone(), notice.note.clone()), || {
            self.series.lock().unwrap_or_else(PoisonError::into_inner)
        });
        let earlier = series().remove(&key);
        if let Some((name, count)) = earlier {
            let patch =
                json!({ "series": { "count": count + 1, "lastObservedTime": timestamp() } });
            if let Ok(event) =
                self.send(Method::PATCH, &format!("{path}/{name}"), Some(&patch)).await
            {
                series().insert(key, (name, count + 1));
                return Ok(event);
            }
        }
        let event = self.send(Method::POST, &path, Some(&self.event(service, notice))).await?;
        let mut series = series();
        // When the Service's state changes, forget its earlier Events, so that a repeated notice creates a new Event.
        // kubectl lists Events in the order of their creation, so it would show an updated old Event before the state
        // change.
        series.retain(|(uid, _), _| *uid != service.uid || !notice.describes_state());
        if series.len() >= MAX_SERIES {
            series.clear();
        }
        series.extend(event["metadata"]["name"].as_str().map(|name| (key, (name.to_owned(), 1))));
        Ok(event)
    }

    fn event(&self, service: &Metadata, notice: &Notice) -> Value {
        let Metadata { namespace, name, uid, .. } = service;
        json!({
            "metadata": { "name": format!("{name}.{:016x}", Timestamp::now().as_nanosecond()) },
            "regarding": { "apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name, "uid": uid },
            "eventTime": timestamp(),
            "reportingController": "holdfast-kubernetes",
            "reportingInstance": self.instance,
            "action": "Reconcile",
            "type": if notice.is_warning() { "Warning" } else { "Normal" },
            "reason": format!("{:?}", notice.reason),
            "note": notice.note,
        })
    }
}

fn describe(error: KubeconfigError) -> String {
    match error {
        KubeconfigError::ReadConfig(error, _) => error.to_string(),
        // Replace the parser's message, because it would quote the file, which may contain secrets.
        KubeconfigError::Parse(_) => {
            "it has the wrong structure; check it with `kubectl config view`".into()
        }
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_given_as_kubeconfig_is_not_quoted() {
        let (_open, file) = crate::shell::temporary_file();
        std::fs::write(&file, "hfa1-secret").unwrap();
        let error = format!("{:#}", ApiServer::new(Some(file.as_ref())).await.err().unwrap());
        assert!(error.contains(&file) && !error.contains("secret"), "{error}");
    }
}
