//! Checks [`crate::properties`] with random and damaged files. `PROPTEST_CASES` sets the number of cases.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed};

use super::SAMPLES;
use crate::properties;

const EXTRA_WORDS: &str = "{ } ; \" ' \\ # ! $ ${ $x @ \u{1b} \u{e9} \u{0} 0 1 -1 65535 65536 4294967295 1e99 999d :: \
    ::1 [::] 0.0.0.0 224.0.0.1 fe80::1 * : 10.9.0.1-9 198.51.100.1 unix:/a _s._tcp.a.test include self fwmark fo \
    MISC_CHECK misc_path UDP_CHECK PING_CHECK SMTP_CHECK payload regex connect_ip TUN FNAT ops .if .else .endif ssl \
    tcp-check http-check send send-binary expect string binary connect meth uri hdr use_backend unless or from first \
    external-check command server-template mysql-check check-ssl addr map default location / http -D -d -e -E --set \
    path_reg hdr_end(host) req_ssl_sni deny auth redirect prefix rewrite if ~ ~* ^~ = ^/a.* /. // % *.a.test internal";

/// The words of the samples, and words that reach the remaining branches.
fn word() -> impl Strategy<Value = &'static str> {
    let texts = SAMPLES.into_iter().chain([EXTRA_WORDS]);
    select(texts.flat_map(str::split_whitespace).chain(["\n"; 60]).collect::<Vec<_>>())
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn random_bytes_keep_properties(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        properties::check(&bytes);
    }

    #[test]
    fn random_words_keep_properties(words in prop::collection::vec(word(), 0..120)) {
        properties::check(words.join(" ").as_bytes());
    }

    #[test]
    fn damaged_samples_keep_properties(
        sample in select(&SAMPLES[..]),
        edits in prop::collection::vec((0..4u8, any::<Index>(), any::<Index>(), word()), 1..12),
    ) {
        let mut lines: Vec<Vec<&str>> = sample.lines().map(|line| line.split_whitespace().collect()).collect();
        for (kind, line, position, word) in edits {
            let (line, other) = (line.index(lines.len()), position.index(lines.len()));
            let at = position.index(lines[line].len() + 1);
            match kind {
                0 => lines[line].insert(at, word),
                1 => lines[line].truncate(at),
                2 => lines.insert(other, lines[line].clone()),
                _ => lines[line].iter_mut().skip(at).take(1).for_each(|old| *old = word),
            }
        }
        properties::check(lines.iter().map(|line| line.join(" ") + "\n").collect::<String>().as_bytes());
    }
}
