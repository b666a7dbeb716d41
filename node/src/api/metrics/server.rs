//! Serves `/metrics` over HTTP.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::collect;
use crate::api::features::Api;

/// Maximum number of concurrent scrapes. Further scrapes are refused.
const MAX_CONCURRENT_SCRAPES: usize = 4;

struct Exporter {
    api: Api,
    process: ProcessCollector,
    permits: Arc<Semaphore>,
}

/// Opens the endpoint's listening socket.
pub async fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Serves the endpoint indefinitely.
pub async fn run(listener: TcpListener, api: Api) {
    let process = ProcessCollector::new(std::process::id() as i32, "holdfast");
    let exporter = Arc::new(Exporter {
        api,
        process,
        permits: Arc::new(Semaphore::new(MAX_CONCURRENT_SCRAPES)),
    });
    let router = Router::new().route("/metrics", get(metrics)).with_state(exporter);
    super::connections::serve(listener, router, std::time::Duration::from_secs(60)).await;
}

async fn metrics(State(exporter): State<Arc<Exporter>>) -> Response {
    let Ok(permit) = exporter.permits.clone().try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many scrapes\n").into_response();
    };
    let work = exporter.clone();
    // Counting the free local ports scans large tables, so the scrape must not run on an async task.
    let text = tokio::task::spawn_blocking(move || {
        // The blocking task holds the permit, because the task continues even if the client disconnects.
        let _permit = permit;
        collect::scrape(&work.api).text(work.process.collect())
    });
    match text.await {
        Ok(Ok(text)) => {
            let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
            (kind, text).into_response()
        }
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
