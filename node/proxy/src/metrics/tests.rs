use super::*;

fn assert_lines(metrics: &Metrics, lines: &[&str]) {
    let text = metrics.render();
    for line in lines {
        let line = format!("holdfast_proxy_{line}");
        assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
    }
}

#[test]
fn requests_are_counted_by_class_and_time() {
    let metrics = Metrics::new();
    let listener = metrics.listener("web");
    let rule = listener.rule("api");
    rule.request(200, Duration::from_millis(1), 10, 100);
    rule.request(299, Duration::from_micros(1001), 10, 100);
    rule.request(999, Duration::from_secs(61), 10, 0);
    rule.request(101, Duration::from_secs(3600), 1, 1);
    rule.request(0, Duration::from_secs(3600), 1, 1);
    assert_lines(
        &metrics,
        &[
            r#"requests_total{listener="web",rule="api",class="none"} 1"#,
            r#"requests_total{listener="web",rule="api",class="1xx"} 1"#,
            r#"requests_total{listener="web",rule="api",class="2xx"} 2"#,
            r#"requests_total{listener="web",rule="api",class="4xx"} 0"#,
            r#"requests_total{listener="web",rule="api",class="5xx"} 1"#,
            r#"request_seconds_bucket{listener="web",rule="api",le="0.001"} 1"#,
            r#"request_seconds_bucket{listener="web",rule="api",le="0.0025"} 2"#,
            r#"request_seconds_bucket{listener="web",rule="api",le="60"} 2"#,
            r#"request_seconds_bucket{listener="web",rule="api",le="+Inf"} 3"#,
            r#"request_seconds_sum{listener="web",rule="api"} 61.002001"#,
            r#"request_seconds_count{listener="web",rule="api"} 3"#,
            r#"received_bytes_total{listener="web",rule="api"} 32"#,
            r#"sent_bytes_total{listener="web",rule="api"} 202"#,
        ],
    );
}

#[test]
fn events_appear_under_their_own_labels() {
    let metrics = Metrics::new();
    let (listener, backend) = (metrics.listener("web"), metrics.backend("app", "a\"\n\\"));
    metrics.refused(Refusal::NotFromLip);
    metrics.set_revision(7);
    metrics.set_config_problems(2);
    metrics.set_feed_connected(true);
    listener.refused(Refusal::Misdirected);
    listener.retried();
    backend.connected();
    backend.failed(BackendFailure::Timeout);
    backend.response(404, Duration::from_millis(500));
    assert_lines(
        &metrics,
        &[
            "config_revision 7",
            "config_problems 2",
            "feed_connected 1",
            "draining 0",
            r#"refusals_total{listener="-",reason="not_from_lip"} 1"#,
            r#"refusals_total{listener="web",reason="misdirected"} 1"#,
            r#"retries_total{listener="web"} 1"#,
            r#"backend_connections_total{group="app",backend="a\"\n\\"} 1"#,
            r#"backend_failures_total{group="app",backend="a\"\n\\",reason="timeout"} 1"#,
            r#"backend_responses_total{group="app",backend="a\"\n\\",class="4xx"} 1"#,
            r#"backend_response_seconds_sum{group="app",backend="a\"\n\\"} 0.5"#,
        ],
    );
}

#[test]
fn counts_of_all_threads_are_added() {
    let metrics = Metrics::new();
    let listener = metrics.listener("web");
    let open = || (0..100).map(|_| listener.connection()).collect::<Vec<_>>();
    let mut connections: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..20).map(|_| scope.spawn(open)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    connections.truncate(5);
    assert_lines(
        &metrics,
        &[r#"connections_total{listener="web"} 2000"#, r#"open_connections{listener="web"} 5"#],
    );
}

#[test]
fn series_end_with_their_last_handle() {
    let metrics = Metrics::new();
    let old = metrics.listener("web");
    old.retried();
    let removed = (old.rule("gone"), metrics.listener("gone"), metrics.backend("app", "gone"));
    assert!(metrics.render().contains("gone"));
    let _new = metrics.listener("web");
    drop((old, removed));
    assert!(!metrics.render().contains("gone"));
    assert_lines(&metrics, &[r#"retries_total{listener="web"} 1"#]);
}

#[test]
fn unused_items_have_few_series() {
    let metrics = Metrics::new();
    let listener = metrics.listener("web");
    let _handles = (listener.rule("api"), metrics.backend("app", "one"), metrics.group("idle"));
    let text = metrics.render();
    let series = ["\"api\"", "\"one\"", "\"idle\""].map(|name| text.matches(name).count());
    assert_eq!(series, [2, 4, 1]);
}

#[test]
fn every_defined_metric_is_rendered_once() {
    let metrics = Metrics::new();
    let listeners = [metrics.listener("a"), metrics.listener("b")];
    let (rule, backend) = (listeners[0].rule(NO_RULE), metrics.backend("app", "one"));
    let group = metrics.group("app");
    rule.request(200, Duration::ZERO, 0, 0);
    backend.connected();
    drop(group.waiting());
    let text = metrics.render();
    for metric in names::ALL {
        assert_eq!(text.matches(&format!("# TYPE {} ", metric.name)).count(), 1, "{}", metric.name);
        assert_eq!(metric.name.ends_with("_total"), metric.kind == "counter", "{}", metric.name);
    }
    assert!(text.contains("\nholdfast_proxy_process_resident_memory_bytes "));
}

#[test]
fn metrics_reference_matches_definitions() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/proxy-metrics.md");
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(path, reference::markdown()).unwrap();
    }
    let page = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        page == reference::markdown(),
        "docs/proxy-metrics.md is out of date; run: make generate"
    );
}
