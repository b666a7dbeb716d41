//! Escapes text and formats numbers, durations and dates for the HTML report.

use time::OffsetDateTime;
use time::macros::format_description;

/// Escapes text for HTML. The result is also safe inside an attribute value in double quotes.
pub fn escape(text: &str) -> String {
    maud::html! { (text) }.into_string()
}

/// Formats a whole number with commas: `12,345`.
pub fn number(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a fraction as a percentage with two significant digits: `0.75 %`, `12 %`.
pub fn percent(share: f64) -> String {
    let percent = share * 100.0;
    if percent == 0.0 || percent >= 10.0 {
        return format!("{percent:.0} %");
    }
    let decimals = (1 - percent.log10().floor() as i32).clamp(1, 6) as usize;
    let text = format!("{percent:.decimals$}");
    format!("{} %", text.trim_end_matches('0').trim_end_matches('.'))
}

/// Formats milliseconds as a readable duration: `7 ms`, `1.6 s`, `14 s`, `2 min 05 s`.
pub fn duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => {
            let text = format!("{:.1}", ms as f64 / 1000.0);
            format!("{} s", text.trim_end_matches(".0"))
        }
        10_000..120_000 => format!("{} s", (ms + 500) / 1000),
        _ => {
            let seconds = (ms + 500) / 1000;
            format!("{} min {:02} s", seconds / 60, seconds % 60)
        }
    }
}

/// Formats a Unix time, given in milliseconds, as `2026-08-02 12:34 UTC`.
pub fn date(unix_ms: i64) -> String {
    let format = format_description!("[year]-[month]-[day] [hour]:[minute] UTC");
    let time = OffsetDateTime::from_unix_timestamp(unix_ms.div_euclid(1_000)).ok();
    time.and_then(|time| time.format(format).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_text_contains_no_markup() {
        let bad = "</script><b a=\"x\" c='y'>&amp;\u{1}";
        let safe = escape(bad);
        assert!(!safe.contains(['<', '>', '"']), "{safe}");
        assert_eq!(escape("a & b"), "a &amp; b");
    }

    #[test]
    fn counts_shares_and_durations_are_formatted() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(number), ["0", "999", "1,000", "1,234,567"]);
        let shares = [0.0, 0.0075, 0.003, 0.000_012_3, 0.5, 1.0];
        let expected = ["0 %", "0.75 %", "0.3 %", "0.0012 %", "50 %", "100 %"];
        assert_eq!(shares.map(percent), expected);
        let spans = [7, 1_000, 1_640, 14_499, 125_000];
        assert_eq!(spans.map(duration), ["7 ms", "1 s", "1.6 s", "14 s", "2 min 05 s"]);
    }

    #[test]
    fn dates_match_the_calendar() {
        assert_eq!(date(0), "1970-01-01 00:00 UTC");
        assert_eq!(date(1_785_674_096_789), "2026-08-02 12:34 UTC");
        assert_eq!(date(1_709_251_199_000), "2024-02-29 23:59 UTC");
    }
}
