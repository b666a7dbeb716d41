//! Reads and writes PEM (RFC 7468).

pub use pem::Pem;
use pem::{EncodeConfig, LineEnding, PemError};

const BEGIN: &str = "-----BEGIN ";

/// The fault of a block. The library's errors are not passed on, because they can quote a private key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// The block has no matching END line.
    Truncated,
    /// The block's content has a blank line, or is not base64.
    Garbled,
}

/// Returns the blocks of a file, ignoring the text around them.
pub fn parse(bytes: &[u8]) -> Result<Vec<Pem>, Damage> {
    let blocks = pem::parse_many(bytes).map_err(|error| match error {
        PemError::MismatchedTags(..) => Damage::Truncated,
        _ => Damage::Garbled,
    })?;
    // The library ignores a last block that has no end.
    if blocks.len() < String::from_utf8_lossy(bytes).matches(BEGIN).count() {
        return Err(Damage::Truncated);
    }
    Ok(blocks)
}

/// Whether a block is protected by a passphrase, in the form of PKCS#8 or of RFC 1421.
pub fn is_encrypted(block: &Pem) -> bool {
    block.tag().starts_with("ENCRYPTED") || block.headers().get("DEK-Info").is_some()
}

/// Encodes one block.
pub fn encode(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_block_is_not_ignored() {
        let whole = encode("CERTIFICATE", &[7; 100]);
        let cut = &whole[..60];
        let count = |text: String| parse(text.as_bytes()).map(|blocks| blocks.len());
        assert_eq!(count(format!("\u{feff}{whole}\n{whole}").replace('\n', "\r\n")), Ok(2));
        assert_eq!(count(format!("{whole}{cut}")), Err(Damage::Truncated));
        assert_eq!(count(format!("{cut}{whole}")), Err(Damage::Garbled));
        assert_eq!(count(whole.replace('\n', "\n\n")), Err(Damage::Garbled));
    }
}
