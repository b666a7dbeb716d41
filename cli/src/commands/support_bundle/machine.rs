//! Collects the files of a support bundle that describe this machine. They do not need the daemon.

use std::io::Read;
use std::path::Path;
use std::process::Stdio;

use holdfast_config::{NodeSpec, decode, parse_node};
use holdfast_schema::config::limits;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::{BundleArgs, Deadline, Item, MAX_FILE_BYTES, redact};

/// The units whose journal is collected. The proxy's unit is omitted, because its journal may hold the access log.
const UNITS: [&str; 4] = ["holdfastd", "holdfast-rules", "holdfast-backend", "bird"];

/// The maximum size of a program's error output.
const MAX_ERROR_BYTES: usize = 4_096;

/// Reads a regular file of at most `limit` bytes.
pub fn read(path: &Path, limit: usize) -> Result<String, String> {
    let failed = |cause: &dyn std::fmt::Display| format!("{}: {cause}", path.display());
    // Opening a FIFO would block.
    if !path.metadata().map_err(|e| failed(&e))?.is_file() {
        return Err(failed(&"not a regular file"));
    }
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(|e| failed(&e))?;
    file.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(|e| failed(&e))?;
    if bytes.len() > limit {
        return Err(failed(&format!("larger than {limit} bytes")));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the node file for the bundle, and its settings if it is valid.
pub fn node_file(path: &Path) -> (Item, Option<NodeSpec>) {
    let text = read(path, limits::FILE_BYTES).and_then(|text| {
        decode(text.into_bytes()).map_err(|e| e.in_file(&path.display().to_string()))
    });
    let node = text.as_ref().ok().and_then(|text| parse_node(text, "").ok());
    (("node.toml".to_owned(), text.map(|text| redact::node_file(&text))), node)
}

async fn read_at_most(stream: Option<impl AsyncRead + Unpin>, limit: usize) -> String {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        // The output that was read before an error is still useful.
        let _ = stream.take(limit as u64).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Runs a program and returns its output. The program is killed when the future is dropped.
async fn output_of(words: &[String]) -> Result<String, String> {
    let program = &words[0];
    // An ordinary user's PATH lacks the folders of `ethtool` and `birdc`.
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    let mut child = Command::new(program)
        .args(&words[1..])
        .env("PATH", path)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    let (out, err) = tokio::join!(
        read_at_most(child.stdout.take(), MAX_FILE_BYTES + 1),
        read_at_most(child.stderr.take(), MAX_ERROR_BYTES)
    );
    if out.len() > MAX_FILE_BYTES {
        return Ok(out);
    }
    match child.wait().await.map_err(|error| format!("cannot wait for {program}: {error}"))? {
        status if status.success() => Ok(out + &err),
        status => {
            let cause = err.lines().chain(out.lines()).next().unwrap_or_default();
            Err(format!("{program} failed ({status}): {cause}"))
        }
    }
}

/// The name of each file, and the command that prints its content.
fn commands(args: &BundleArgs, node: Option<&NodeSpec>) -> Vec<(String, Vec<String>)> {
    let mut commands = Vec::new();
    // `fixed` is split at spaces. The items of `more` come from the user and are passed as they are.
    let mut add = |name: &str, fixed: &str, more: &[&str]| {
        let words = fixed.split(' ').chain(more.iter().copied());
        commands.push((format!("{name}.txt"), words.map(str::to_owned).collect()));
    };
    add("versions/holdfastd", "holdfastd --version", &[]);
    add("versions/kernel", "uname -a", &[]);
    add("network/links", "ip -details -statistics link show", &[]);
    add("network/addresses", "ip address show", &[]);
    add("network/neighbours", "ip neighbour show", &[]);
    for family in ["4", "6"] {
        add(&format!("network/rules-ipv{family}"), &format!("ip -{family} rule show"), &[]);
        add(
            &format!("network/routes-ipv{family}"),
            &format!("ip -{family} route show table all"),
            &[],
        );
    }
    for interface in node.iter().flat_map(|node| node.interfaces()) {
        for (name, flag) in
            [("driver", "-i"), ("offloads", "-k"), ("queues", "-l"), ("statistics", "-S")]
        {
            add(&format!("network/{interface}-{name}"), "ethtool", &[flag, interface]);
        }
    }
    if let Some(announce) =
        node.filter(|node| !node.is_lan()).and_then(|node| node.announce.as_ref())
    {
        let socket = announce.bird_socket.to_string_lossy();
        let queries = [
            ("status", "status"),
            ("protocols", "protocols all"),
            ("bfd", "bfd sessions"),
            ("routes", "route"),
        ];
        for (name, query) in queries {
            add(&format!("bird/{name}"), "birdc -r -s", &[&socket, "show", query]);
        }
    }
    let since = format!("--since=-{}s", args.since.div_ceil(1_000));
    let journal = format!("journalctl --no-pager --utc --output=short-iso-precise {since}");
    let units = UNITS.map(|unit| format!("--unit={unit}")).join(" ");
    add("journal", &format!("{journal} --lines=20000 {units}"), &[]);
    add("journal-kernel", &format!("{journal} --lines=1000 --dmesg --priority=warning"), &[]);
    commands
}

/// Removes the lines of the directors' access logs, in both formats, because they name clients.
fn without_access_log(output: &str) -> String {
    let names_client =
        |line: &str| line.contains("\"client_port\":") || line.contains(" client_port=");
    output.split_inclusive('\n').filter(|line| !names_client(line)).collect()
}

/// Collects the files. The programs run concurrently, so that a program that hangs delays no other.
pub async fn collect(args: &BundleArgs, node: Option<&NodeSpec>, deadline: Deadline) -> Vec<Item> {
    let start = |(name, words): (String, Vec<String>)| {
        let run = async move {
            let output = deadline.limit(output_of(&words)).await?;
            Ok(format!("$ {}\n{}", words.join(" "), redact::text(&without_access_log(&output))))
        };
        (name, tokio::spawn(run))
    };
    let running: Vec<_> = commands(args, node).into_iter().map(start).collect();
    let version = format!("holdfast {}\n", holdfast_version::version!());
    let mut items = vec![
        ("versions/holdfast.txt".to_owned(), Ok(version)),
        ("versions/system.txt".to_owned(), read(Path::new("/etc/os-release"), limits::FILE_BYTES)),
    ];
    match node {
        None => {
            let reason = "the node file, which names the interfaces and BIRD's socket, is missing or invalid";
            items.push(("bird/ and the interfaces' drivers".to_owned(), Err(reason.to_owned())));
        }
        Some(node) if node.announce.is_some() && !node.is_lan() => {
            let text = read(&args.bird_config, limits::FILE_BYTES);
            items.push(("bird/bird.conf".to_owned(), text.map(|text| redact::bird_config(&text))));
        }
        Some(_) => {}
    }
    for (name, task) in running {
        items.push((name, task.await.unwrap_or_else(|error| Err(error.to_string()))));
    }
    items
}
