use holdfast_access_log::Formatter;
use holdfast_schema::config::LogFormat;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

/// 2100-03-01 09:05:07.042 UTC.
const TIME: Duration = Duration::from_millis(4_107_575_107_042);

fn bare_entry() -> Entry<'static> {
    Entry::new("192.0.2.10:50000".parse().unwrap(), "[2001:db8::1]:443".parse().unwrap())
}

fn entry() -> Entry<'static> {
    Entry {
        rule: "api",
        backend: "[2001:db8::7]:8080".parse().ok(),
        request_time: Duration::from_micros(1_002_030),
        queue_time: Some(Duration::from_millis(250)),
        backend_time: Some(Duration::from_micros(500)),
        status: 200,
        backend_status: Some(201),
        request_length: 120,
        body_bytes_sent: u64::MAX,
        method: "GET",
        host: b"example.com",
        uri: "/a?b=c",
        protocol: protocol(http::Version::HTTP_2),
        referer: b"https://example.org/",
        user_agent: b"say \"hi\"\n\\\xff",
        error: "backend_aborted",
        error_detail: b"a\nb",
        request_id: "0f",
        user: "ann lee",
        ..bare_entry()
    }
}

fn line(format: LogFormat, entry: &Entry) -> String {
    String::from_utf8(Formatter::default().line(format, "web", entry, TIME).to_vec()).unwrap()
}

#[test]
fn json_line_has_every_field() {
    let expected = json!({
        "time": "2100-03-01T09:05:07.042Z", "listener": "web", "rule": "api",
        "client_address": "192.0.2.10", "client_port": 50000,
        "listener_address": "2001:db8::1", "listener_port": 443, "backend": "[2001:db8::7]:8080",
        "request_time": 1.00203, "backend_response_time": 0.0005, "status": 200, "backend_status": 201,
        "request_length": 120, "body_bytes_sent": u64::MAX, "method": "GET", "host": "example.com",
        "uri": "/a?b=c", "protocol": "HTTP/2.0", "referer": "https://example.org/",
        "user_agent": "say \"hi\"\n\\\u{ff}", "error": "backend_aborted", "error_detail": "a\nb", "request_id": "0f",
        "user": "ann lee", "queue_time": 0.25,
    });
    assert_eq!(serde_json::from_str::<Value>(&line(LogFormat::Json, &entry())).unwrap(), expected);
    let bare: Value = serde_json::from_str(&line(LogFormat::Json, &bare_entry())).unwrap();
    for field in ["backend", "backend_response_time", "status", "backend_status", "uri", "referer"]
    {
        assert_eq!(bare.get(field), Some(&Value::Null), "{field}");
    }
}

#[test]
fn combined_line_has_every_field() {
    assert_eq!(
        line(LogFormat::Combined, &entry()),
        "192.0.2.10 - ann\\x20lee [01/Mar/2100:09:05:07 +0000] \"GET /a?b=c HTTP/2.0\" 200 18446744073709551615 \
         \"https://example.org/\" \"say \\x22hi\\x22\\x0A\\x5C\\xFF\" host=\"example.com\" listener=web rule=api \
         client_port=50000 listener_address=2001:db8::1 listener_port=443 backend=[2001:db8::7]:8080 \
         request_time=1.002030 backend_response_time=0.000500 backend_status=201 request_length=120 \
         error=backend_aborted error_detail=\"a\\x0Ab\" request_id=0f queue_time=0.250000\n"
    );
    assert!(
        line(LogFormat::Combined, &bare_entry()).contains("\"- - -\" - 0 \"-\" \"-\" host=\"-\"")
    );
}

proptest! {
    #[test]
    fn client_text_is_escaped_in_every_field(bytes in prop::collection::vec(any::<u8>(), 1..200), text in "(?s).{0,50}") {
        let entry = Entry { host: &bytes, referer: &bytes, user_agent: &bytes, error_detail: &bytes, uri: &text, method: &text, ..entry() };
        let (json, combined) = (line(LogFormat::Json, &entry), line(LogFormat::Combined, &entry));
        for line in [&json, &combined] {
            prop_assert!(line.strip_suffix('\n').unwrap().bytes().all(|b| (b' '..=b'~').contains(&b)));
        }
        prop_assert_eq!(combined.matches('"').count(), 10);
        let parsed: Value = serde_json::from_str(&json).unwrap();
        let decoded: Vec<u8> = parsed["referer"].as_str().unwrap().chars().map(|c| c as u8).collect();
        prop_assert_eq!(decoded, bytes);
    }
}

#[test]
fn longest_line_fits_one_journal_entry() {
    let text = "\u{1}".repeat(100_000);
    let (uri, bytes) = (text.as_str(), text.as_bytes());
    let entry =
        Entry { uri, method: uri, host: bytes, referer: bytes, user_agent: bytes, ..entry() };
    let line = line(LogFormat::Json, &entry);
    assert!(line.len() < 48 * 1024, "{}", line.len());
    let parsed: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(parsed["uri"], format!("{}...", &text[..4096]));
}
