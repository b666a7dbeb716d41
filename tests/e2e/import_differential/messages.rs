//! Compares statuses, rate limits, the headers at the backend, cookies and redirects.
//!
//! The files of [`super::gateways`] are imported without loss, so no difference is permitted. The program and Holdfast
//! receive the same requests in the same order, so their rate limits must refuse the same requests.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use super::dice::Dice;
use super::gateways::PREFIXES;
use super::probes::{CLIENTS, Endpoint};
use super::servers::LINK;
use super::site::Site;
use super::{MAX_FAULTS_SHOWN, Program, seeds};

const REQUESTS: usize = 120;
const LINKS: [&str; 5] = [
    "/dashboard",
    "/inner/next",
    "http://HOST/inner/next?a=1",
    "http://a.test/inner/next",
    "http://b.test/inner/next",
];
/// Header lines with these prefixes are not compared, because each program generates its own values for them.
const IGNORED: [&str; 8] = [
    "date",
    "server",
    "connection",
    "content-",
    "cache-control",
    "got-connection",
    "got-content-length",
    "got-x-forwarded-",
];

pub fn compare(site: &Site, program: &Program) -> Result<()> {
    let (mut failed, mut seen) = (Vec::new(), BTreeSet::new());
    for seed in seeds(program)? {
        let mut dice = Dice::new(seed);
        // Name the listener after the seed, so that its rate limits do not count the previous seed's requests.
        let text = (program.gateway)(&mut dice, &site.addresses, &format!("seed{seed}"));
        let original = site.start(program, &text).with_context(|| text.clone())?;
        let imported = site.import(program).with_context(|| text.clone())?;
        let mut faults =
            Vec::from_iter(imported.reports_loss().then(|| "a setting is lost".to_owned()));
        for _ in 0..REQUESTS {
            let endpoint = Endpoint {
                client: dice.pick(&CLIENTS),
                front: (site.addresses.vips[0], 80).into(),
            };
            let request = request(&mut dice);
            let [theirs, ours] = site.exchange(endpoint, &request)?.map(|text| facts(&text));
            if theirs != ours {
                faults.push(format!(
                    "{request:?}\n    original: {:?}\n    Holdfast: {:?}",
                    &theirs - &ours,
                    &ours - &theirs
                ));
            }
            seen.extend(theirs);
        }
        original.stop()?;
        if !faults.is_empty() {
            let shown = faults[..faults.len().min(MAX_FAULTS_SHOWN)].join("\n");
            println!("seed {seed}:\n{text}\n{imported}\n{} faults:\n{shown}\n", faults.len());
            failed.push(seed);
        }
    }
    ensure!(failed.is_empty(), "the messages of the seeds {failed:?} differ from their originals");
    for fact in ["429", "location: /dashboard", "got-x-role: staff"] {
        ensure!(
            seen.contains(fact) || seeds(program)? != (0..program.seeds),
            "no response had {fact}"
        );
    }
    Ok(())
}

fn request(dice: &mut Dice) -> String {
    let start =
        if dice.chance(70) { dice.pick(&PREFIXES) } else { dice.pick(&["/up", "/old", "/x"]) };
    let end = dice.pick(&["", "/", "/a", "/a%20b?c=d", "/open", "/open/a"]);
    let host = if dice.chance(10) { "old.test" } else { "a.test" };
    let mut headers = format!("Host: {host}\r\n{LINK}: {}\r\n", dice.pick(&LINKS));
    for line in ["X-Role: staff", "X-Key: 1", "X-Client: forged", "X-Tag: own", "Cookie: a=1; b=2"]
    {
        if dice.chance(40) {
            headers.extend([line, "\r\n"]);
        }
    }
    let (method, body) = if dice.chance(20) { ("POST", "0123456789a") } else { ("GET", "") };
    format!(
        "{method} {start}{end} HTTP/1.1\r\n{headers}Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

/// Returns a response's status. For a status below 400, also returns the headers.
fn facts(response: &str) -> BTreeSet<String> {
    let status = response.get(9..12).unwrap_or_default();
    let lines = response.lines().skip(1).take_while(|line| !line.is_empty() && status < "400");
    let headers = lines.filter_map(|line| line.split_once(": ")).map(|(name, value)| {
        let name = name.to_ascii_lowercase();
        let value = match name.as_str() {
            "location" => value.strip_prefix("http://a.test").unwrap_or(value),
            // Ignore a final slash. Holdfast omits it when it rewrites a cookie's path, so that the cookie also covers
            // the bare prefix.
            "set-cookie" => value.trim_end_matches('/'),
            _ => value,
        };
        format!("{name}: {value}")
    });
    headers
        .filter(|line| !IGNORED.iter().any(|start| line.starts_with(start)))
        .chain([status.to_owned()])
        .collect()
}
