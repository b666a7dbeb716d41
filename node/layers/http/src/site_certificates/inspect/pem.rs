//! Finds the PEM blocks (RFC 7468) in a file, and names the format of a file that has none.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_admin::MAX_CERTIFICATE_FILE_BYTES;
use holdfast_node_cluster::text::printable;

use super::Problem;

/// One PEM block.
pub struct Block {
    /// The text between `BEGIN` and the dashes.
    pub label: String,
    body: String,
}

impl Block {
    /// Whether the block's content is protected by a passphrase, in the form of PKCS#8 or of RFC 1421.
    pub fn is_encrypted(&self) -> bool {
        self.label.starts_with("ENCRYPTED") || self.body.contains("Proc-Type:")
    }

    /// Decodes the block's content. `file` describes the file in an error.
    pub fn der(&self, file: &str) -> Result<Vec<u8>, Problem> {
        let base64: String = self.body.split_whitespace().collect();
        STANDARD.decode(base64).map_err(|_| {
            let message = format!("a {} block in {file} is not valid base64", self.label);
            Problem::new(message, "the file was damaged when it was copied; copy it again")
        })
    }
}

/// Returns the blocks of a file, ignoring the text around them. `file` describes the file in an error.
pub fn blocks(bytes: &[u8], file: &str) -> Result<Vec<Block>, Problem> {
    if bytes.len() > MAX_CERTIFICATE_FILE_BYTES {
        let message = format!("{file} is larger than {} KiB", MAX_CERTIFICATE_FILE_BYTES >> 10);
        return Err(Problem::new(message, "check that it is the right file"));
    }
    let text = String::from_utf8_lossy(bytes);
    let mut blocks = Vec::new();
    for part in text.split("-----BEGIN ").skip(1) {
        let (label, rest) = part.split_once("-----").unwrap_or((part, ""));
        let end = format!("-----END {label}-----");
        let label = printable(label.lines().next().unwrap_or_default(), 32);
        let Some((body, _)) = rest.split_once(&end) else {
            let message = format!("a {label} block in {file} has no END line");
            return Err(Problem::new(message, "the file is truncated; copy it again"));
        };
        blocks.push(Block { label, body: body.to_owned() });
    }
    if blocks.is_empty() { Err(other_format(bytes, file)) } else { Ok(blocks) }
}

fn other_format(bytes: &[u8], file: &str) -> Problem {
    let (format, hint) = match bytes {
        _ if bytes.trim_ascii().is_empty() => ("empty", "check that it is the right file"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'-', 0, ..] | [0, b'-', ..] => {
            ("UTF-16 text", "save it as UTF-8")
        }
        // A PKCS#12 file is a sequence that begins with the integer 3.
        [0x30, 0x80, 2, 1, 3, ..] | [0x30, 0x82, _, _, 2, 1, 3, ..] => (
            "PKCS#12 (.p12 or .pfx), not PEM",
            "convert it with `openssl pkcs12 -in FILE -noenc -out NEW.pem`",
        ),
        [0x30, 0x80..=0x83, ..] | [0x30, _, 2, 1, ..] => (
            "DER, not PEM",
            "convert a certificate with `openssl x509 -inform der -in FILE -out NEW.pem`, and a key with `openssl \
             pkey -inform der -in FILE -out NEW.pem`",
        ),
        _ => ("not PEM", "a PEM file has a line that begins with `-----BEGIN`"),
    };
    Problem::new(format!("{file} is {format}"), hint)
}

/// Encodes a block with lines of 64 characters.
pub fn encode(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|chunk| STANDARD.encode(chunk) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
