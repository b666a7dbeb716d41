use std::time::Duration;

use holdfast_access_log::Formatter;
use holdfast_director::session::EndReason;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::ForwardingMode;
use serde_json::{Value, json};

use super::*;

/// 2100-03-01 09:05:07.042 UTC.
const TIME: Duration = Duration::from_millis(4_107_575_107_042);

fn session() -> EndedSession {
    let key = |src: &str, dst: &str| {
        FlowKey::new(Protocol::Tcp, src.parse().unwrap(), dst.parse().unwrap())
    };
    EndedSession {
        listener: ListenerId(1),
        backend: BackendId(7),
        key: key("[2001:db8::7]:50000", "[2001:db8::1]:22"),
        reply: key("10.1.0.1:2222", "10.9.0.1:1025"),
        mode: ForwardingMode::FullNat,
        start_ms: TIME.as_millis() as u64 - 36_000_000,
        duration_ms: 1_250,
        client_bytes: 30,
        backend_bytes: 5_000_000_000,
        is_partial: true,
        reason: EndReason::BackendReset,
    }
}

fn line(format: LogFormat, session: &EndedSession, state: &State) -> String {
    let line = SessionLine { session, backend: state.backend(session) };
    String::from_utf8(Formatter::default().line(format, "ssh", &line, TIME).to_vec()).unwrap()
}

#[test]
fn lines_have_every_field() {
    let expected = json!({
        "time": "2100-03-01T09:05:07.042Z", "listener": "ssh", "protocol": "TCP",
        "client_address": "2001:db8::7", "client_port": 50000,
        "listener_address": "2001:db8::1", "listener_port": 22,
        "local_address": "10.9.0.1", "local_port": 1025, "backend": "10.1.0.1:2222",
        "start": "2100-02-28T23:05:07.042Z", "duration": 1.25,
        "bytes_received": 30, "bytes_sent": 5_000_000_000_u64, "partial": true, "reason": "backend_reset",
    });
    let json = line(LogFormat::Json, &session(), &State::default());
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), expected);
    assert_eq!(
        line(LogFormat::Combined, &session(), &State::default()),
        "2001:db8::7 - - [01/Mar/2100:09:05:07 +0000] \"- - TCP\" - 5000000000 \"-\" \"-\" listener=ssh \
         client_port=50000 listener_address=2001:db8::1 listener_port=22 local_address=10.9.0.1 local_port=1025 \
         backend=10.1.0.1:2222 start=2100-02-28T23:05:07.042Z duration=1.250000 bytes_received=30 partial=true \
         reason=backend_reset\n"
    );
}

#[test]
fn direct_server_return_names_the_backend_but_no_replies() {
    let session = EndedSession { mode: ForwardingMode::DsrL2, ..session() };
    let mut state = State::default();
    let address = "2001:db8::99".parse().unwrap();
    state.backends.insert(session.backend, Backend { address, removed_ms: None });
    let line: Value = serde_json::from_str(&line(LogFormat::Json, &session, &state)).unwrap();
    assert_eq!(line["backend"], "[2001:db8::99]:22");
    for field in ["local_address", "local_port", "bytes_sent"] {
        assert_eq!(line.get(field), Some(&Value::Null), "{field}");
    }
}

#[test]
fn manual_lists_every_reason() {
    let manual = include_str!("../../../../../docs/how-to/access-logs.md");
    for reason in EndReason::ALL {
        assert!(manual.contains(&format!("`{}`", reason.label())), "{reason:?}");
    }
}
