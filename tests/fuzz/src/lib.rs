//! The fuzz targets of all crates. They need only stable Rust and a C++ compiler.
//!
//! The targets cover the packet path, the datagrams of commits, the proxy's request scanner and forwarding headers,
//! database checks and `holdfast import`. No target may panic, and each also checks properties of its output.
//!
//! To add a target, add a row to `targets!`. A check that needs private items belongs in the crate that defines them.
//! Export the check with `#[doc(hidden)]`, because a cargo feature would make that crate compile twice.
//! `tests/fuzz/instrument.sh` lists the crates that get coverage counters.

mod databases;
mod datagrams;
mod packets;
#[path = "../../../director/tests/support/mod.rs"]
mod support;

use packets::{cookies, parsers, quic_lb, script, seeds};

/// A function that is fuzzed.
pub struct Target {
    /// The target's name on the command line. Its folder in `corpus` has the same name.
    pub name: &'static str,
    /// Takes arbitrary bytes, and panics only if the product violates a property.
    pub check: fn(&[u8]),
    seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// The inputs from which mutation starts: the seeds, and the inputs that were kept from earlier runs.
    pub fn inputs(&self) -> Vec<Vec<u8>> {
        [(self.seeds)(), files(&format!("corpus/{}", self.name))].concat()
    }
}

/// Declares the fuzz targets. Each target also gets a test that runs the given number of random inputs.
macro_rules! targets {
    ($($name:ident: $check:expr, $seeds:expr, $cases:expr;)*) => {
        /// All targets.
        pub const TARGETS: &[Target] = &[$(Target { name: stringify!($name), check: $check, seeds: $seeds }),*];

        $(#[test]
        fn $name() {
            tests::run(stringify!($name), $cases);
        })*
    };
}

targets! {
    wire: parsers::wire, seeds::wire, 20_000;
    core: |data| _ = script::core(data), seeds::core, 200;
    cookies: cookies::check, cookies::seeds, 300;
    quic_lb: quic_lb::check, quic_lb::seeds, 200;
    scanner: holdfast_proxy::check_scanner, requests, 10_000;
    forwarded: holdfast_proxy::check_trust, forwarded_fields, 2_000;
    databases: databases::check, databases::seeds, 2_000;
    datagrams: datagrams::check, datagrams::seeds, 1_000;
    import: holdfast_import::properties::check, || files("../../cli/import/src/tests/samples"), 30;
}

/// The contents of a folder's files, in the order of their names.
fn files(folder: &str) -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(format!("{}/{folder}", env!("CARGO_MANIFEST_DIR")));
    let mut paths: Vec<_> = entries.into_iter().flatten().map(|e| e.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

fn requests() -> Vec<Vec<u8>> {
    vec![
        b"\x01\r\nPOST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\nx"
            .into(),
        b"\x07GET / HTTP/1.0\nx-content-length: 1\n\ncontent-length: 1\r\n\r\n".into(),
        // HEADERS, CONTINUATION, DATA, trailers, and the HEADERS of a second stream.
        b"\x04\0\0\x02\x01\0\0\0\0\x01ab\0\0\x01\x09\x04\0\0\0\x01c\0\0\x01\0\0\0\0\0\x01d\
          \0\0\0\x01\x05\0\0\0\x01\0\0\x01\x01\x04\0\0\0\x03e"
            .into(),
    ]
}

fn forwarded_fields() -> Vec<Vec<u8>> {
    vec![
        br#"for=10.0.0.9;proto=https, For="[2001:db8::1]:80";by="a\",b;\\""#.into(),
        br#"";for=10.0.0.9;proto=https;x=""#.into(),
        b"203.0.113.9, ::ffff:10.0.0.9, unknown".into(),
    ]
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    /// Checks a target's inputs, and random mutations of them.
    pub fn run(name: &str, cases: usize) {
        let target = super::TARGETS.iter().find(|target| target.name == name).unwrap();
        let (inputs, mut random) = (target.inputs(), SmallRng::seed_from_u64(1));
        for input in
            inputs.iter().cloned().chain((0..cases).map(|_| mutation(&inputs, &mut random)))
        {
            let outcome = std::panic::catch_unwind(|| (target.check)(&input));
            assert!(outcome.is_ok(), "the input is b\"{}\"", input.escape_ascii());
        }
    }

    fn mutation(inputs: &[Vec<u8>], random: &mut SmallRng) -> Vec<u8> {
        let mut input = inputs.choose(random).unwrap().clone();
        for _ in 0..random.random_range(1..6) {
            let (at, other) =
                (random.random_range(0..=input.len()), inputs.choose(random).unwrap());
            let part = other[random.random_range(0..=other.len())..].iter().copied();
            match (random.random_range(0..8), input.get_mut(at)) {
                (0..3, Some(byte)) => *byte = random.random(),
                (3..5, Some(byte)) => *byte ^= 1 << random.random_range(0..8),
                (5, Some(_)) => _ = input.remove(at),
                (6, _) => input.truncate(at),
                _ => _ = input.splice(at..at, part.take(random.random_range(1..24))),
            }
        }
        input
    }
}
