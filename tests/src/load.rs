//! Parses the output of the load generators `wrk` and `iperf3`.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Finds the first line that begins with `word`, and returns the rest of that line.
fn line_after<'t>(text: &'t str, word: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.trim().strip_prefix(word)).map(str::trim)
}

/// Parses a time as `wrk` prints it (`41.00us`, `1.20ms`, `2.00s`) into microseconds.
fn parse_micros(text: &str) -> Option<f64> {
    let units = [("us", 1.0), ("ms", 1e3), ("s", 1e6)];
    units
        .iter()
        .find_map(|(unit, factor)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor))
}

/// One failure is tolerated per this many requests, because a busy machine occasionally loses a packet.
const REQUESTS_PER_ALLOWED_FAILURE: u64 = 1_000;

/// The number of failed requests: the socket errors and error responses that `wrk` reports.
fn failures(text: &str) -> u64 {
    let lines = ["Socket errors:", "Non-2xx or 3xx responses:"].map(|word| line_after(text, word));
    let numbers = |line: &str| -> u64 {
        line.split([' ', ',']).filter_map(|word| word.parse::<u64>().ok()).sum()
    };
    lines.into_iter().flatten().map(numbers).sum()
}

/// Parses the output of `wrk --latency` and returns the median latency in microseconds. Too many failures are an error,
/// because fast failures would skew the result.
pub fn request_us(text: &str) -> Result<f64> {
    let (all, failed) =
        (text.lines().find_map(|line| line.split_once(" requests in ")), failures(text));
    let all = all.and_then(|(count, _)| count.trim().parse::<u64>().ok()).unwrap_or_default();
    ensure!(
        failed * REQUESTS_PER_ALLOWED_FAILURE <= all,
        "{failed} of {all} requests failed:\n{text}"
    );
    let median = line_after(text, "50%").and_then(parse_micros);
    median.with_context(|| format!("cannot parse the output of wrk:\n{text}"))
}

/// Parses the output of `iperf3 -J` and returns the received bits per second.
pub fn throughput(text: &str) -> Result<f64> {
    let report: Value = serde_json::from_str(text).context("cannot parse iperf3's report")?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.with_context(|| format!("iperf3 reported {}", report["error"]))
}

/// The median of a benchmark's rounds. Panics if there are none.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRK: &str = "Running 2s test @ http://10.70.3.2:8081/\n  1 threads and 1 connections\n\
        \x20 Thread Stats   Avg      Stdev     Max   +/- Stdev\n    Latency    45.50us   20.10us   1.20ms   90.00%\n\
        \x20 Latency Distribution\n     50%   41.00us\n     75%   50.00us\n     99%    1.10ms\n\
        \x20 47000 requests in 2.10s, 10.00MB read\nRequests/sec:  22381.23\nTransfer/sec:      4.76MB\n";

    #[test]
    fn wrk_output_is_parsed() {
        assert_eq!(request_us(WRK).unwrap(), 41.0);
        let slow = WRK.replace("50%   41.00us", "50%    1.50ms");
        assert_eq!(request_us(&slow).unwrap(), 1_500.0);
    }

    #[test]
    fn too_many_failed_requests_are_an_error() {
        let with = |read, timeout| {
            format!("{WRK}  Socket errors: connect 0, read {read}, write 0, timeout {timeout}\n")
        };
        assert!(request_us(&with(40, 7)).is_ok());
        let error = request_us(&with(40, 8)).unwrap_err().to_string();
        assert!(error.starts_with("48 of 47000 requests failed"), "{error}");
        let refused = format!("{WRK}  Non-2xx or 3xx responses: 47000\n");
        assert!(request_us(&refused).is_err());
        assert!(request_us("unable to connect to 10.70.3.2:8081").is_err());
    }

    #[test]
    fn iperf3_output_is_parsed() {
        let report = r#"{"end":{"sum_received":{"bits_per_second":2.5e9}}}"#;
        assert_eq!(throughput(report).unwrap(), 2.5e9);
        let error = throughput(r#"{"error":"unable to connect to server"}"#).unwrap_err();
        assert!(error.to_string().contains("unable to connect"));
    }
}
