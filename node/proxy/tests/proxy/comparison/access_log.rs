//! Checks that Holdfast's access log distinguishes failed exchanges from successful ones.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::cell::{Cell, PATIENCE};
use super::endpoint::Ending;
use super::proxies::listener_name;
use super::script::{Side, Step};

/// Waits for the log lines of a finished *cell* (one test case on one route). Returns a message if the lines are wrong.
pub async fn check(cell: &Cell<'_>, steps: &[Step], logs: &Path) -> Option<String> {
    let directory = logs.join(listener_name(cell.route));
    // Expect a log line only if the client has sent a complete request header.
    let has_header = !steps.iter().any(|step| matches!(step, Step::PartialHeader(Side::Client)));
    let deadline = Instant::now() + PATIENCE;
    let mut lines = read(&directory);
    while has_header && lines.len() < cell.exchanges && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
        lines = read(&directory);
    }
    if !has_header {
        return lines
            .iter()
            .find(|line| line["error"].is_null())
            .map(|line| format!("no error in {line}"));
    }
    (0..cell.exchanges).find_map(|exchange| {
        let own: Vec<&Value> =
            lines.iter().filter(|line| line["uri"] == format!("/{exchange}")).collect();
        let [line] = own[..] else {
            return Some(format!("exchange {exchange} has {} lines", own.len()));
        };
        let client = cell.stream(Side::Client, exchange)?;
        let has_succeeded = client.ending == Some(Ending::Complete)
            && !client.is_proxy_error()
            && cell.stream(Side::Backend, exchange).is_some_and(|backend| {
                let has_no_body = backend.title.as_deref() == Some("HEAD")
                    || matches!(client.status(), Some(204 | 304));
                backend.has_sent_all || has_no_body
            });
        let is_right = line["error"].is_null() == has_succeeded
            && client.status().is_none_or(|status| line["status"] == status);
        let (received, status, error) =
            (client.describe(None, &[]), &line["status"], &line["error"]);
        (!is_right).then(|| {
            format!(
                "exchange {exchange} ({received}) is logged with status {status} and error {error}"
            )
        })
    })
}

fn read(directory: &Path) -> Vec<Value> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let text: String = files.map(|path| fs::read_to_string(path).unwrap()).collect();
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}
