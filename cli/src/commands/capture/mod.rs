//! Implements `holdfast capture`, which writes the packets of directors to a pcapng file.
//!
//! A filter matches a packet that has no session by the packet's own addresses and ports. Each director buffers 16 MiB.

mod destination;
mod file;
mod merge;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use holdfast_admin::{
    CaptureBatch, CaptureRead, CaptureRequest, CaptureSpec, CaptureStarted, CaptureStep,
    MAX_CAPTURE_MS, MissingDirector, SNAP_LENGTHS,
};
use holdfast_schema::config::format_millis;
use hyper::Method;
use serde_json::json;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};

use super::{Context, progress};
use crate::client::Client;
use crate::failure::Failure;
use crate::values;
use destination::Destination;
use file::CaptureFile;
use merge::Merger;

/// The pause between two reads from a director that had no more packets.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a full batch. It limits the load on the connections between directors.
const BACKLOG_PAUSE: Duration = Duration::from_millis(10);

/// The smallest `--max-size`. It leaves room for the file's headers.
const MIN_FILE_BYTES: u64 = 32_000;

#[derive(Args, Debug)]
pub struct CaptureArgs {
    /// The packets to capture: host ADDRESS, net PREFIX, port PORT, tcp, udp, icmp, listener NAME and dropped, combined
    /// with and, or, not and parentheses
    #[arg(required = true, value_name = "FILTER")]
    filter: Vec<String>,
    /// The pcapng file, which is replaced; `-` writes to standard output
    #[arg(long, short, value_name = "FILE")]
    write: PathBuf,
    /// Capture only on this director; repeat the option for several [default: all directors]
    #[arg(long, value_name = "NAME", value_parser = values::name)]
    director: Vec<String>,
    /// Stop after this time, at most 1h
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    duration: u32,
    /// Stop before the file exceeds this size, such as 500kB, 20MB or 1GB
    #[arg(long, value_name = "SIZE", default_value = "100MB", value_parser = size)]
    max_size: u64,
    /// Stop after this many packets; a forwarded packet counts twice
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// The number of bytes to keep of each frame
    #[arg(long, short, value_name = "BYTES", default_value_t = 2_048, value_parser = snap_length)]
    snap_length: u32,
}

fn duration(text: &str) -> Result<u32, String> {
    match values::time(text)? {
        millis if millis <= MAX_CAPTURE_MS => Ok(millis),
        _ => Err(format!("it must be at most {}", format_millis(MAX_CAPTURE_MS))),
    }
}

fn size(text: &str) -> Result<u64, String> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor: Option<u64> = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => Some(1),
        "k" | "kb" => Some(1_000),
        "m" | "mb" => Some(1_000_000),
        "g" | "gb" => Some(1_000_000_000),
        _ => None,
    };
    let bytes = factor.and_then(|factor| factor.checked_mul(number.parse().ok()?));
    bytes
        .filter(|bytes| *bytes >= MIN_FILE_BYTES)
        .ok_or_else(|| "it must be a whole number with kB, MB or GB, and at least 32kB".to_owned())
}

/// Parses a snap length. As with tcpdump, 0 selects the maximum.
fn snap_length(text: &str) -> Result<u32, String> {
    let (least, most) = SNAP_LENGTHS.into_inner();
    match text.parse() {
        Ok(0) => Ok(most),
        Ok(bytes) if SNAP_LENGTHS.contains(&bytes) => Ok(bytes),
        _ => Err(format!("it must be from {least} to {most}")),
    }
}

/// The index of a director, and its next batch or the reason why it delivers no more.
type Delivery = (usize, Result<CaptureBatch, Failure>);

/// Reads one director's packets until its capture has ended.
async fn read_director(
    client: Client,
    mut read: CaptureRead,
    step: watch::Receiver<CaptureStep>,
    (index, deliveries): (usize, mpsc::Sender<Delivery>),
) {
    loop {
        read.step = *step.borrow();
        let response = client.send::<CaptureBatch>(Method::POST, "/v1/captures/read", &read).await;
        let batch = response.map(|response| response.value);
        let pause = match &batch {
            Ok(batch) if batch.more => Some(BACKLOG_PAUSE),
            Ok(batch) if !batch.ended => Some(POLL_INTERVAL),
            _ => None,
        };
        let is_received = deliveries.send((index, batch)).await.is_ok();
        match pause.filter(|_| is_received) {
            Some(pause) => tokio::time::sleep(pause).await,
            None => return,
        }
    }
}

/// The outcome of a capture, apart from its packets.
struct Outcome {
    /// `duration`, `interrupted`, `max-size`, `count` or `closed`.
    end: &'static str,
    /// The number of lost packets on each director.
    lost: Vec<u64>,
    dropped_in_xdp: u64,
    /// The directors that failed during the capture.
    failed: Vec<MissingDirector>,
    write_error: Option<io::Error>,
}

pub async fn run(context: &Context, args: CaptureArgs) -> Result<(), Failure> {
    let destination = Destination::check(&args.write)?;
    let (output, is_stdout) = (context.output, destination.is_stdout());
    let mut signals = progress::signals()?;
    let spec = CaptureSpec {
        filter: args.filter.join(" "),
        snap_length: args.snap_length,
        duration_ms: args.duration,
    };
    let request = CaptureRequest { spec: spec.clone(), directors: args.director.clone() };
    let started: CaptureStarted =
        context.client.send(Method::POST, "/v1/captures", &request).await?.value;
    let cannot_write = |error: io::Error| destination::failure(&args.write, &error);

    let limits = (args.max_size, args.count.unwrap_or(u64::MAX));
    let mut file = match destination
        .open()
        .and_then(|to| CaptureFile::new(to, &spec, &started.directors, limits))
    {
        Ok(file) => file,
        Err(error) => {
            abort(&context.client, &started).await;
            return Err(cannot_write(error));
        }
    };
    for MissingDirector { name, cause } in &started.missing {
        output.note(&format!("note: not capturing on {name}: {cause}"));
    }
    let (directors, duration) = (started.directors.join(", "), format_millis(args.duration));
    output.note(&format!("capturing on {directors} for up to {duration}; press Ctrl-C to stop"));

    let mut outcome = collect(context, &started, &mut file, &mut signals).await;
    match outcome.write_error.take().map_or_else(|| file.finish(&outcome.lost), Err) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => outcome.end = "closed",
        result => result.map_err(cannot_write)?,
    }
    let lost: u64 = outcome.lost.iter().sum();
    let text = summary(&args, &file, &outcome, lost);
    let json = json!({
        "file": args.write.to_string_lossy(),
        "directors": started.directors,
        "missing": started.missing.iter().chain(&outcome.failed).collect::<Vec<_>>(),
        "packets": file.packets(),
        "bytes": file.bytes(),
        "lost": lost,
        "dropped_in_xdp": outcome.dropped_in_xdp,
        "end": outcome.end,
    });
    if outcome.failed.len() == started.directors.len() {
        output.note(&text);
        return Err(Failure::error(
            "the capture failed on every director",
            "the file has the packets up to then",
        ));
    }
    if !is_stdout {
        return output.result(&json, || text);
    }
    output.note(&if output.is_json() { json.to_string() } else { text });
    Ok(())
}

/// Ends a capture without reading it. A director that this request does not reach ends the capture by itself.
async fn abort(client: &Client, started: &CaptureStarted) {
    for director in &started.directors {
        let read =
            CaptureRead { id: started.id, director: director.clone(), step: CaptureStep::Abort };
        let _ = client.send::<CaptureBatch>(Method::POST, "/v1/captures/read", &read).await;
    }
}

/// Writes the directors' packets until all captures have ended. The first signal ends the captures and writes their
/// buffered packets, and a second signal returns at once.
async fn collect(
    context: &Context,
    started: &CaptureStarted,
    file: &mut CaptureFile,
    (interrupt, terminate): &mut (Signal, Signal),
) -> Outcome {
    let count = started.directors.len();
    let (step, steps) = watch::channel(CaptureStep::Continue);
    let (sender, mut deliveries) = mpsc::channel(count.max(1));
    for (index, director) in started.directors.iter().enumerate() {
        let read =
            CaptureRead { id: started.id, director: director.clone(), step: CaptureStep::Continue };
        tokio::spawn(read_director(
            context.client.clone(),
            read,
            steps.clone(),
            (index, sender.clone()),
        ));
    }
    drop(sender);
    let mut merger = Merger::new(count);
    let mut outcome = Outcome {
        end: "duration",
        lost: vec![0; count],
        dropped_in_xdp: 0,
        failed: Vec::new(),
        write_error: None,
    };
    while !merger.is_complete() {
        let delivery = tokio::select! {
            delivery = deliveries.recv() => delivery,
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        };
        match delivery {
            Some((index, Ok(batch))) => {
                outcome.lost[index] = batch.lost;
                outcome.dropped_in_xdp += batch.dropped_in_xdp;
                merger.add(index, batch);
            }
            Some((index, Err(failure))) => {
                let (name, cause) =
                    (started.directors[index].clone(), failure.message().to_owned());
                context.output.note(&format!("note: the capture on {name} has ended: {cause}"));
                outcome.failed.push(MissingDirector { name, cause });
                merger.end(index);
            }
            None if *step.borrow() == CaptureStep::Continue => {
                outcome.end = "interrupted";
                step.send_replace(CaptureStep::Finish);
            }
            None => (0..count).for_each(|index| merger.end(index)),
        }
        let packets = merger.take_ready();
        if outcome.write_error.is_none() {
            outcome.write_error = file.write(&packets).err();
        }
        if file.reached_limit().is_some() || outcome.write_error.is_some() {
            outcome.end = file.reached_limit().unwrap_or(outcome.end);
            step.send_replace(CaptureStep::Abort);
        }
    }
    outcome
}

fn summary(args: &CaptureArgs, file: &CaptureFile, outcome: &Outcome, lost: u64) -> String {
    let end = match outcome.end {
        "duration" if outcome.failed.len() == outcome.lost.len() => {
            "no director is left".to_owned()
        }
        "duration" | "max-size" | "count" => format!("stopped by --{}", outcome.end),
        "closed" => "the reader closed the pipe".to_owned(),
        other => other.to_owned(),
    };
    let to = if args.write.as_os_str() == "-" {
        "standard output".into()
    } else {
        args.write.to_string_lossy()
    };
    let mut text = format!(
        "wrote {} packets ({} bytes) to {to}, lost {lost}; {end}",
        file.packets(),
        file.bytes()
    );
    if lost > 0 {
        text += "\nnote: packets arrived faster than they were read; narrow the filter or lower --snap-length";
    }
    if outcome.dropped_in_xdp > 0 {
        text += &format!(
            "\nnote: the XDP program dropped {} packets, such as those of denied clients; they are not captured",
            outcome.dropped_in_xdp
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_parsed_and_limited() {
        assert_eq!(
            ["32kB", "20MB", "1g", "40000"].map(|text| size(text).unwrap()),
            [32_000, 20_000_000, 1_000_000_000, 40_000]
        );
        for text in ["", "MB", "1.5MB", "31kB", "-1MB", "5 parsecs", "99999999999999999GB"] {
            assert!(size(text).is_err(), "{text}");
        }
        assert_eq!(
            ["0", "63", "64", "16385"].map(|text| snap_length(text).ok()),
            [Some(16_384), None, Some(64), None]
        );
        assert_eq!(
            ["0s", "1h", "61m"].map(|text| duration(text).ok()),
            [None, Some(3_600_000), None]
        );
    }
}
