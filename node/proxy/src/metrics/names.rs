//! Defines the name, type, labels and help text of every metric of the proxy.

use holdfast_common::metrics::Metric;

macro_rules! definitions {
    ($($constant:ident = $kind:ident $name:literal [$($label:ident),*] $help:literal;)*) => {
        $(pub(super) const $constant: Metric<'_> = Metric {
            name: $name,
            kind: stringify!($kind),
            labels: &[$(stringify!($label)),*],
            help: $help,
        };)*

        /// All metrics except those of the process.
        pub const ALL: &[Metric<'_>] = &[$($constant),*];
    };
}

definitions! {
    BUILD_INFO = gauge "holdfast_proxy_build_info" [version] "Always 1; the version of holdfast-proxy.";
    REVISION = gauge "holdfast_proxy_config_revision" [] "Revision of the configuration that this proxy serves.";
    PROBLEMS = gauge "holdfast_proxy_config_problems" []
        "Number of items in the configuration that this proxy cannot use, such as a broken certificate. Its log names \
         them.";
    FEED = gauge "holdfast_proxy_feed_connected" []
        "Whether this proxy receives its configuration and backend health from a director.";
    FEED_DIRECTORS = gauge "holdfast_proxy_feed_directors" []
        "Directors that send heartbeats to this proxy.";
    FEED_IGNORED = counter "holdfast_proxy_feed_ignored_total" []
        "Configurations that were ignored because they may be older than the one in force.";
    SAVE_FAILURES = counter "holdfast_proxy_save_failures_total" []
        "Failed attempts to save the configuration in the state directory.";
    UPGRADE_FAILURES = counter "holdfast_proxy_upgrade_failures_total" []
        "Upgrades in place in which the new program did not start.";
    STATUS_EVICTIONS = counter "holdfast_proxy_status_evictions_total" []
        "Connections to the status port that were closed to make room for newer ones.";
    DRAINING = gauge "holdfast_proxy_draining" [] "Whether this proxy is drained or draining.";
    MAC_REQUIRED = gauge "holdfast_proxy_header_mac_required" []
        "Whether this proxy refuses PROXY headers that the directors have not authenticated.";
    CONNECTIONS = counter "holdfast_proxy_connections_total" [listener] "Connections from clients.";
    OPEN = gauge "holdfast_proxy_open_connections" [listener] "Connections from clients that are open.";
    REFUSALS = counter "holdfast_proxy_refusals_total" [listener, reason]
        "Refused connections and requests. The listener is `-` if it was not known yet.";
    HANDSHAKES = counter "holdfast_proxy_tls_handshakes_total" [listener, result] "TLS handshakes with clients.";
    RETRIES = counter "holdfast_proxy_retries_total" [listener] "Further attempts to send a request to a backend.";
    LOG_DROPS = counter "holdfast_proxy_access_log_dropped_lines_total" [listener, reason]
        "Lines that are missing from the access log.";
    REQUESTS = counter "holdfast_proxy_requests_total" [listener, rule, class]
        "Finished requests, by status class: `1xx`, `2xx`, `3xx`, `4xx` or `5xx`. The rule is `-` if no rule matched. \
         The connections that a `tls` listener has relayed have the class `none`.";
    REQUEST_TIME = histogram "holdfast_proxy_request_seconds" [listener, rule]
        "Time from a request's header to the end of its response. Upgraded and relayed connections are not included.";
    RECEIVED = counter "holdfast_proxy_received_bytes_total" [listener, rule]
        "Bytes of the finished requests.";
    SENT = counter "holdfast_proxy_sent_bytes_total" [listener, rule] "Body bytes of the finished responses.";
    QUEUED = gauge "holdfast_proxy_queued_requests" [group] "Requests that are waiting for a backend.";
    QUEUE_TIME = histogram "holdfast_proxy_queue_seconds" [group]
        "Time in the queue, of the requests that had to wait.";
    BUFFERING = gauge "holdfast_proxy_buffering_requests" [] "Requests whose body is being received into a buffer.";
    BUFFERED = gauge "holdfast_proxy_buffered_bytes" [] "Bytes of request bodies on disk.";
    RESPONSES = counter "holdfast_proxy_backend_responses_total" [group, backend, class]
        "Responses from a backend, by status class.";
    RESPONSE_TIME = histogram "holdfast_proxy_backend_response_seconds" [group, backend]
        "Time until the header of a backend's response arrived.";
    BACKEND_CONNECTIONS = counter "holdfast_proxy_backend_connections_total" [group, backend]
        "Connections opened to a backend.";
    FAILURES = counter "holdfast_proxy_backend_failures_total" [group, backend, reason]
        "Failed exchanges with a backend, including those that were retried.";
}
