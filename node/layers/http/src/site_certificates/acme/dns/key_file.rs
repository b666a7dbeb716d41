//! Parses a TSIG key in the syntax of BIND. Errors never quote the file, because any word of it may be the secret.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, TSigner};
use holdfast_config::decode;
use holdfast_schema::pattern;

use crate::site_certificates::inspect::Problem;

/// The maximum size of a key file.
const MAX_BYTES: usize = 4 << 10;

/// The permitted clock skew between this director and the name server. RFC 8945 recommends this value.
const FUDGE_S: u16 = 300;

/// Matches a comment, a quoted word or a bare word. Braces and semicolons only separate words.
const TOKEN: &str = r#"(?:#|//).*|/\*(?s:.*?)\*/|"([^"]*)"|([^\s{};"]+)"#;

/// Parses a file with exactly one `key` statement.
pub fn parse(file: &str) -> Result<TSigner, Problem> {
    let problem = |fault: &str| {
        let hint =
            "create the file with `tsig-keygen NAME`, and add the same key to the name server";
        Problem::new(format!("the TSIG key file {fault}"), hint)
    };
    if file.len() > MAX_BYTES {
        return Err(problem(&format!("is larger than {} KiB", MAX_BYTES >> 10)));
    }
    let file = decode(file.into()).map_err(|_| problem("is not UTF-8 text"))?;
    let token = pattern::compile(TOKEN).expect("the pattern is valid");
    let found = token.captures_iter(file.as_bytes()).filter_map(|c| c.get(1).or(c.get(2)));
    let words: Vec<(&str, usize)> = found.map(|word| (&file[word.range()], word.start())).collect();
    let ([("key", _), name, ("algorithm", _), algorithm, ("secret", _), secret]
    | [("key", _), name, ("secret", _), secret, ("algorithm", _), algorithm]) = words[..]
    else {
        return Err(problem("is not a single `key \"NAME\" { algorithm ...; secret \"...\"; };`"));
    };
    let invalid = |(_, start): (&str, usize), fault: &str| {
        problem(&format!("has on line {} {fault}", file[..start].split('\n').count()))
    };
    let unsupported =
        || invalid(algorithm, "an algorithm other than hmac-sha256, hmac-sha384 and hmac-sha512");
    let algorithm = match algorithm.0.to_ascii_lowercase().as_str() {
        "hmac-sha256" => TsigAlgorithm::HmacSha256,
        "hmac-sha384" => TsigAlgorithm::HmacSha384,
        "hmac-sha512" => TsigAlgorithm::HmacSha512,
        _ => return Err(unsupported()),
    };
    let name = Name::from_ascii(name.0).map_err(|_| invalid(name, "an invalid name"))?;
    let bytes = STANDARD.decode(secret.0.split_whitespace().collect::<String>()).ok();
    let bytes = bytes.filter(|bytes| !bytes.is_empty());
    let bytes = bytes.ok_or_else(|| invalid(secret, "a secret that is not base64"))?;
    TSigner::new(bytes, algorithm, name.to_lowercase(), FUDGE_S).map_err(|_| unsupported())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "key \"acme\" {\n\talgorithm hmac-sha256;\n\tsecret \"//hunter\";\n};\n";

    #[test]
    fn comments_order_and_spacing_are_ignored() {
        let edited = "\u{feff}# é\r\nkey ACME.{/* a\n\"b */secret \"//hu nter\"; // c\r\nalgorithm \"HMAC-SHA256\";};";
        for file in [FILE, edited] {
            let signer = parse(file).unwrap();
            assert_eq!(STANDARD.encode(signer.key()), "//hunter");
            assert_eq!(signer.signer_name().to_ascii(), "acme.");
        }
    }

    #[test]
    fn errors_name_the_line_but_not_the_secret() {
        for (file, expected) in [
            (FILE.replace("sha256", "md5"), "line 2 an algorithm"),
            (FILE.replace("//", "?"), "line 3 a secret"),
            (FILE.replace("acme", "a..b"), "line 1 an invalid name"),
            (FILE.repeat(2), "not a single"),
            ("hunter".to_owned(), "not a single"),
            (FILE.repeat(100), "larger"),
        ] {
            let message = parse(&file).err().unwrap().message;
            assert!(message.contains(expected) && !message.contains("hunter"), "{message}");
        }
    }
}
