//! Finds the time at which the router's BFD session with a director went down, by reading BIRD's log.

use std::net::IpAddr;

use crate::clock::parse_utc;

/// Returns the first time since `since_unix_ms` at which BFD declared `neighbor` down, in Unix milliseconds. The log's
/// timestamps are in UTC.
pub fn session_down_time(log: &str, neighbor: IpAddr, since_unix_ms: i64) -> Option<i64> {
    let session = format!("Session to {neighbor} changed state from Up to Down");
    log.lines().filter(|line| line.contains(&session)).find_map(|line| {
        let at = parse_utc(line.get(..23)?)?;
        (at >= since_unix_ms).then_some(at)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "\
2026-11-21 11:45:10.092 <TRACE> bfd1: Session to 10.71.3.2 changed state from Up to Down
2026-11-21 11:45:10.093 <TRACE> bfd1: Session to 10.71.2.2 changed state from Init to Up
2026-11-21 11:45:12.100 <TRACE> bfd1: Session to 10.71.2.2 changed state from Up to Down
2026-11-21 11:45:12.101 <TRACE> d2: BFD session down
2026-11-21 11:45:19.000 <TRACE> bfd1: Session to 10.71.2.2 changed state from Up to Down
cut off in the mid";

    #[test]
    fn first_down_event_of_neighbour_is_returned() {
        let at = parse_utc("2026-11-21 11:45:10.000").unwrap();
        let d2 = IpAddr::from([10, 71, 2, 2]);
        assert_eq!(session_down_time(LOG, d2, at), Some(at + 2_100));
        assert_eq!(session_down_time(LOG, d2, at + 3_000), Some(at + 9_000));
        assert_eq!(session_down_time(LOG, d2, at + 60_000), None);
        assert_eq!(
            session_down_time(LOG, IpAddr::from([10, 71, 1, 2]), at),
            None,
            "other neighbours are ignored"
        );
    }
}
