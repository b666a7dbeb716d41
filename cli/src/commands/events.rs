//! Implements `holdfast events`.

use clap::Args;
use holdfast_admin::EventList;
use holdfast_common::text::printable;
use holdfast_schema::cluster::name_list;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Context;
use crate::client::Response;
use crate::describe::history::time_text;
use crate::failure::Failure;
use crate::table::Table;
use crate::values;

#[derive(Args, Debug)]
pub struct EventsArgs {
    /// List this many of the newest events. The default is 100, or all with --since
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    limit: Option<u16>,
    /// List only the events of this period, such as 2h, or since a time, such as 2027-01-05T14:00:00Z
    #[arg(long, value_name = "WHEN", value_parser = parse_since)]
    since: Option<Since>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Since {
    SecondsAgo(u64),
    UnixTime(u64),
}

fn parse_since(text: &str) -> Result<Since, String> {
    // A time as the table shows it, or the start of one, is in UTC.
    let rest =
        "0000-00-00T00:00:00Z".get(text.len()..).filter(|rest| rest.starts_with(['T', ':', 'Z']));
    if let Ok(time) = OffsetDateTime::parse(&format!("{text}{}", rest.unwrap_or("")), &Rfc3339) {
        return Ok(Since::UnixTime(time.unix_timestamp().try_into().unwrap_or(0)));
    }
    let millis = values::time(text)
        .map_err(|cause| format!("{cause}; a time is written like 2027-01-05T14:00:00Z"))?;
    Ok(Since::SecondsAgo(millis.div_ceil(1_000).into()))
}

pub async fn run(context: &Context, args: EventsArgs) -> Result<(), Failure> {
    let limit = args.limit.unwrap_or(if args.since.is_some() { u16::MAX } else { 100 });
    let Response { mut json, value: EventList { mut events, missing, now_s, .. } } =
        context.client.get(&format!("/v1/events?limit={limit}")).await?;
    let own_now_s = || OffsetDateTime::now_utc().unix_timestamp().unsigned_abs();
    let first_s = match args.since {
        Some(Since::SecondsAgo(seconds)) => now_s.unwrap_or_else(own_now_s).saturating_sub(seconds),
        Some(Since::UnixTime(time_s)) => time_s,
        None => 0,
    };
    events.truncate(events.partition_point(|event| event.time_s >= first_s));
    if let Some(listed) = json["events"].as_array_mut() {
        listed.truncate(events.len());
    }
    context.output.notes(&Vec::from_iter(
        missing.iter().map(|(name, reason)| format!("the events of {name} are missing: {reason}")),
    ));
    context.output.result(&json, || {
        let mut table = Table::new(&["TIME (UTC)", "SEEN BY", "EVENT", "AUTHOR", "WHY"]);
        for event in events {
            let directors = name_list(event.directors.iter().map(String::as_str));
            let cells = [
                time_text(event.time_s).unwrap_or_default(),
                directors,
                event.text,
                event.author.unwrap_or_default(),
                event.reason.unwrap_or_default(),
            ];
            table.row(cells.map(|cell| printable(&cell)));
        }
        table.omit_if_empty("AUTHOR");
        table.print()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_a_period_or_a_time() {
        assert_eq!(parse_since("2h"), Ok(Since::SecondsAgo(7_200)));
        assert_eq!(parse_since("1970-01-01T02:00:00+01:00"), Ok(Since::UnixTime(3_600)));
        for text in ["1970-01-02", "1970-01-02 00:00", "1970-01-02 00:00:00"] {
            assert_eq!(parse_since(text), Ok(Since::UnixTime(86_400)), "{text}");
        }
        assert!(parse_since("yesterday").is_err());
    }
}
