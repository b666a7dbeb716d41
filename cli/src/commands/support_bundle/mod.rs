//! Implements `holdfast support-bundle`, which collects the state of a director and its cluster for a bug report.
//!
//! [`cluster`] and [`machine`] collect the files, and [`redact`] removes secrets from them. A source that fails is
//! listed in the bundle and does not affect the others.
//!
//! The bundle has the versions, the findings of `holdfast doctor`, the node file, the configuration, the state of the
//! network and BIRD, and the journal. If the daemon is running, it also has every director's status, this director's
//! metrics, the history, and the state of certificates, discovery and owners. The command changes nothing, and exits
//! with 0 even if a file is missing.

mod cluster;
mod machine;
mod redact;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use holdfast_common::text::printable;
use holdfast_schema::config::format_millis;
use serde_json::json;
use time::OffsetDateTime;
use time::macros::format_description;
use tokio::time::Instant;

use super::Context;
use crate::failure::Failure;
use crate::{private_file, values};

/// The maximum size of one file in the bundle.
const MAX_FILE_BYTES: usize = 32 << 20;

/// The maximum size of all files together, before compression.
const MAX_TOTAL_BYTES: usize = 128 << 20;

#[derive(Args, Debug)]
pub struct BundleArgs {
    /// The file to write, which must not exist [default: holdfast-support-TIME.tar.gz]
    file: Option<PathBuf>,
    /// The director's node file
    #[arg(long, default_value = "/etc/holdfast/node.toml", value_name = "FILE")]
    node_file: PathBuf,
    /// BIRD's configuration
    #[arg(long, default_value = "/etc/bird/bird.conf", value_name = "FILE")]
    bird_config: PathBuf,
    /// Include the journal's entries of this period, at most 20,000 lines
    #[arg(long, default_value = "1d", value_name = "DURATION", value_parser = values::time)]
    since: u32,
    /// Leave out the sources that have not responded after this time
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = values::time)]
    timeout: u32,
}

/// The name of a file in the bundle, and its redacted content or the reason why it is missing.
type Item = (String, Result<String, String>);

/// The time at which the collection ends.
#[derive(Clone, Copy)]
struct Deadline {
    at: Instant,
    timeout_ms: u32,
}

impl Deadline {
    async fn limit<T>(self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let late = |_| format!("no response within {}", format_millis(self.timeout_ms));
        tokio::time::timeout_at(self.at, work).await.map_err(late)?
    }
}

pub async fn run(context: &Context, args: BundleArgs) -> Result<(), Failure> {
    let stamp = OffsetDateTime::now_utc()
        .format(format_description!("[year][month][day]-[hour][minute][second]"));
    let folder = format!("holdfast-support-{}", stamp.unwrap_or_default());
    let path = args.file.clone().unwrap_or_else(|| format!("{folder}.tar.gz").into());
    let unwritable = |error: io::Error| {
        Failure::error(format!("cannot write {}: {error}", path.display()), "give another FILE")
    };
    // FILE is easily mistaken for an input, such as the cluster file.
    if path.symlink_metadata().is_ok() {
        return Err(unwritable(io::Error::other("it already exists")));
    }
    let at = Instant::now() + Duration::from_millis(args.timeout.into());
    let deadline = Deadline { at, timeout_ms: args.timeout };
    let is_local = context.client.socket().is_some();
    let (node_file, node) = if is_local {
        machine::node_file(&args.node_file)
    } else {
        let reason =
            "only a bundle that is made on a director has its node file, logs and interfaces";
        (("machine".to_owned(), Err(reason.to_owned())), None)
    };
    let (local, remote) = tokio::join!(
        async {
            if is_local {
                machine::collect(&args, node.as_ref(), deadline).await
            } else {
                Vec::new()
            }
        },
        cluster::collect(&context.client, &args.node_file, node.as_ref(), deadline),
    );
    let items = [node_file].into_iter().chain(local).chain(remote);
    let Contents { mut files, missing } =
        Contents::within_limits(items, MAX_FILE_BYTES, MAX_TOTAL_BYTES);
    let missing_text: String =
        missing.iter().map(|(name, reason)| format!("  {name}: {reason}\n")).collect();
    let missing_text =
        if missing.is_empty() { missing_text } else { format!("not collected:\n{missing_text}") };
    let names: String = files.iter().map(|(name, _)| format!("  {name}\n")).collect();
    files.push(("README.txt".to_owned(), format!("{README}\ncollected:\n{names}{missing_text}")));
    let archive = archive(&folder, &files).map_err(unwritable)?;
    private_file::write(&path, &archive).map_err(unwritable)?;
    let report = json!({
        "file": path.to_string_lossy(),
        "bytes": archive.len(),
        "collected": files.iter().map(|(name, _)| name).collect::<Vec<_>>(),
        "missing": missing.iter().map(|(name, reason)| json!({ "name": name, "reason": reason })).collect::<Vec<_>>(),
    });
    context.output.result(&report, || {
        format!(
            "{missing_text}wrote {} ({} files, {} KiB)\n\
             Secrets were removed, but addresses and names were not. Read the files before you share them.",
            path.display(),
            files.len(),
            archive.len().div_ceil(1_024)
        )
    })
}

const README: &str =
    "This is the output of `holdfast support-bundle`. Secrets are replaced with [redacted].\n";

#[derive(Default)]
struct Contents {
    files: Vec<(String, String)>,
    /// The names of the files that are missing or incomplete, each with the reason.
    missing: Vec<(String, String)>,
}

impl Contents {
    fn within_limits(
        items: impl Iterator<Item = Item>,
        file_bytes: usize,
        mut room: usize,
    ) -> Contents {
        let mut contents = Contents::default();
        for (name, content) in items {
            let mut text = match content {
                Ok(text) => text,
                Err(reason) => {
                    contents.missing.push((name, printable(&redact::text(&reason))));
                    continue;
                }
            };
            let limit = file_bytes.min(room);
            if text.len() > limit {
                let end = (0..=limit).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
                text.truncate(end);
                contents.missing.push((
                    name.clone(),
                    format!("all but its first {end} bytes, because of the size limit"),
                ));
            }
            room -= text.len();
            contents.files.push((name, text));
        }
        contents
    }
}

fn archive(folder: &str, files: &[(String, String)]) -> io::Result<Vec<u8>> {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now_s);
        tar.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
    }
    tar.into_inner()?.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_files_are_cut_and_listed() {
        let items = ["ééé", "12", "3456"].map(|text| (text.to_owned(), Ok(text.to_owned())));
        let contents = Contents::within_limits(items.into_iter(), 5, 7);
        let texts: Vec<&str> = contents.files.iter().map(|(_, text)| text.as_str()).collect();
        assert_eq!(texts, ["éé", "12", "3"]);
        let listed: Vec<&str> = contents.missing.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(listed, ["ééé", "3456"]);
    }
}
