//! Tests the translation of the logs of TCP and UDP services.

use holdfast_schema::config::AccessLog::{self, Files, Journal, Off};

use super::{Class, Outcome, imported};

/// The destinations of the listeners' logs, in the order of their ports.
fn logs(result: &Outcome) -> Vec<AccessLog> {
    let mut listeners = Vec::from_iter(result.spec.listeners.iter());
    listeners.sort_by_key(|listener| listener.port);
    listeners.iter().map(|listener| listener.options.http.access_log).collect()
}

#[test]
fn haproxy_tcp_log_is_inherited_until_cancelled() {
    for option in ["tcplog", "httplog"] {
        let mut text = format!("defaults\nlog global\noption {option}\n");
        for (port, line) in (1..).zip(["", "no log", "no log\nlog stdout daemon"]) {
            text +=
                &format!("listen l{port}\nbind 10.9.0.1:{port}\n{line}\nserver s 10.9.1.1:22\n");
        }
        let result = imported(&text);
        assert_eq!(logs(result.notes(3, Class::Approximated, "access-log")), [Files, Off, Files]);
    }
    assert_eq!(logs(&imported("listen a\nbind 10.9.0.1:22\nserver s 10.9.1.1:22")), [Off]);
}

#[test]
fn nginx_stream_log_is_inherited_or_overridden() {
    let result = imported(
        "stream { access_log /var/log/nginx/stream.log basic;
         server { listen 10.9.0.1:1; proxy_pass 10.9.1.1:1; }
         server { listen 10.9.0.1:2 udp; proxy_pass 10.9.1.1:2; access_log /dev/stdout basic; }
         server { listen 10.9.0.1:3; proxy_pass 10.9.1.1:3; access_log off; } }",
    );
    assert_eq!(logs(result.notes(1, Class::Approximated, "access-log")), [Files, Journal, Off]);
}
