//! Turns responses into the plain text that both the commands and the console show.

pub mod explain;
pub mod forecast;
pub mod history;
pub mod progress;
pub mod protection;
pub mod rule;
pub mod syn_floods;

use holdfast_admin::{RouterStatus, Served, SessionEntry};
use holdfast_schema::session::SessionFlags;

/// A verdict as a word for a terminal, in which capitals mark a failure.
pub fn served_text(state: Served) -> &'static str {
    match state {
        Served::Down => "DOWN",
        Served::Degraded => "DEGRADED",
        Served::Served => "served",
    }
}

/// The cells of a router's row.
pub fn router_cells(router: &RouterStatus) -> [String; 7] {
    let word = |state: Option<bool>, words: [&str; 2]| {
        state.map_or("-", |up| words[usize::from(up)]).to_owned()
    };
    [
        router.name.clone().unwrap_or_else(|| router.address.to_string()),
        router.director.clone(),
        router.interface.clone(),
        word(Some(router.established), ["DOWN", "up"]),
        word(router.bfd_up, ["DOWN", "up"]),
        word(router.delivers, ["FAILS", "ok"]),
        format!("{} %", router.sent_percent),
    ]
}

/// Formats a number in at most five characters, such as `0.5`, `812` or `12.3M`.
pub fn number_text(number: Option<f64>) -> String {
    let Some(mut number) = number else { return "-".to_owned() };
    let mut unit = "";
    for larger in ["k", "M", "G", "T", "P"] {
        if number >= 999.5 {
            (number, unit) = (number / 1_000.0, larger);
        }
    }
    let has_decimal = if unit.is_empty() { number > 0.0 && number < 0.95 } else { number < 99.95 };
    format!("{number:.*}{unit}", usize::from(has_decimal))
}

/// Formats a session's state. Appends `,cookie` if the client has connected with a SYN cookie but the session is not
/// established yet.
pub fn state_text(session: &SessionEntry) -> String {
    let flags = session.record.flags;
    if flags.has(SessionFlags::SYN_COOKIE) && !flags.established() && !flags.closing() {
        format!("{},cookie", session.state)
    } else {
        session.state.clone()
    }
}

/// Formats a duration compactly: `250ms`, `12s`, `5m07s`, `3h20m`.
pub fn compact_duration(millis: u32) -> String {
    let seconds = millis / 1_000;
    match seconds {
        0 => format!("{millis}ms"),
        1..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        _ => format!("{}h{:02}m", seconds / 3_600, seconds % 3_600 / 60),
    }
}

/// Returns `yes`, `no`, or an empty string if the value is unknown.
pub fn yes_no(value: Option<bool>) -> String {
    match value {
        Some(true) => "yes".to_owned(),
        Some(false) => "no".to_owned(),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::compact_duration;

    #[test]
    fn durations_are_formatted_compactly() {
        let shown = [0, 999, 1_000, 59_999, 60_000, 427_000, 12_000_000].map(compact_duration);
        assert_eq!(shown, ["0ms", "999ms", "1s", "59s", "1m00s", "7m07s", "3h20m"]);
    }
}
