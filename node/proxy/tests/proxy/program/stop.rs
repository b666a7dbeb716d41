//! Tests the graceful stop.

use holdfast_schema::proxy::ProxyState;
use nix::sys::signal::Signal;

use super::machine::wait_for_report;
use super::traffic::{Load, Serving};

#[test]
fn stop_completes_every_accepted_request() {
    let mut serving = Serving::start(|_| {}, &["--drain-timeout", "10m"]);
    let request = serving.begin_request();
    let load = Load::start(serving.machine.address, true);
    serving.proxy.signal(Signal::SIGTERM);
    assert_eq!(serving.proxy.notification(), "STOPPING=1\n");
    wait_for_report(&serving.cluster, ProxyState::Stopping, |_| true);
    assert_eq!(["/healthz", "/livez"].map(|path| serving.machine.status_of(path)), [503, 200]);
    load.assert_no_failure_until_refused();
    assert!(!serving.proxy.has_exited());
    request.completes();
    assert_eq!(serving.proxy.exit_code(), Some(0));
    assert_eq!(serving.machine.pid(), None);
}

#[test]
fn stop_ends_at_the_drain_timeout() {
    let mut serving = Serving::start(|_| {}, &["--drain-timeout", "100ms"]);
    let mut request = serving.begin_request();
    serving.proxy.signal(Signal::SIGINT);
    assert_eq!(serving.proxy.exit_code(), Some(0));
    request.client.receive().unwrap_err();
}
