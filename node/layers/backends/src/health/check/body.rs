//! Compares the body of an HTTP response with a check's conditions. The body is not stored if `expect` and `digest` are
//! the only conditions. This module does no I/O.

use holdfast_schema::config::HealthCheck;
use md5::Md5;
use sha2::Sha256;
use sha2::digest::DynDigest;

use super::contains;
use super::dialogue::Exchange;
use crate::health::failure::{Failure, quote};

/// The maximum number of bytes of a body that are examined.
pub(super) const MAX_BODY_BYTES: usize = 1 << 20;

/// The length of an MD5 digest.
const MD5_BYTES: usize = 16;

pub(super) struct BodyCheck<'e> {
    /// The expected text, until it has been found.
    missing: Option<Vec<u8>>,
    /// The last bytes of the body, in which the expected text may begin.
    tail: Vec<u8>,
    /// The hash of the body so far, and the expected digest.
    digest: Option<(Box<dyn DynDigest + Send>, Vec<u8>)>,
    /// The body received so far, and the conditions that can only be evaluated on the complete body.
    whole: Option<(Vec<u8>, &'e Exchange)>,
    length: usize,
}

impl<'e> BodyCheck<'e> {
    /// Returns `None` if the check does not examine the body.
    pub(super) fn new(check: &HealthCheck, exchange: &'e Exchange) -> Option<Self> {
        let digest = check.digest_bytes().map(|expected| {
            let hash: Box<dyn DynDigest + Send> = match expected.len() {
                MD5_BYTES => Box::new(Md5::default()),
                _ => Box::new(Sha256::default()),
            };
            (hash, expected)
        });
        let whole = check.needs_whole_body().then_some((Vec::new(), exchange));
        let body =
            BodyCheck { missing: check.expected_bytes(), tail: vec![], digest, whole, length: 0 };
        Some(body).filter(|body| !body.has_passed())
    }

    /// Whether the check has passed regardless of the rest of the body.
    pub(super) fn has_passed(&self) -> bool {
        self.missing.is_none() && self.digest.is_none() && self.whole.is_none()
    }

    /// Examines the next bytes of the body.
    pub(super) fn update(&mut self, data: &[u8]) -> Result<(), Failure> {
        let (data, excess) = data.split_at(data.len().min(MAX_BODY_BYTES - self.length));
        self.length += data.len();
        if let Some((body, _)) = &mut self.whole {
            body.extend_from_slice(data);
        }
        if let Some((hash, _)) = &mut self.digest {
            hash.update(data);
        }
        if let Some(expected) = &self.missing {
            self.tail.extend_from_slice(data);
            if contains(&self.tail, expected) {
                self.missing = None;
            } else {
                self.tail.drain(..self.tail.len().saturating_sub(expected.len() - 1));
            }
        }
        if excess.is_empty() || self.has_passed() {
            return Ok(());
        }
        Err(Failure::Backend(format!("the body is longer than {} MiB", MAX_BODY_BYTES >> 20)))
    }

    /// Returns the result at the end of the body.
    pub(super) fn finish(self) -> Result<(), Failure> {
        if let Some(expected) = &self.missing {
            return Err(Failure::Backend(format!("the body does not contain {}", quote(expected))));
        }
        if let Some(mismatch) = self.whole.and_then(|(body, exchange)| exchange.mismatch(&body)) {
            return Err(Failure::Backend(format!("the body {mismatch}")));
        }
        let Some((hash, expected)) = self.digest else { return Ok(()) };
        let digest = hash.finalize();
        if *digest == *expected {
            return Ok(());
        }
        let digits: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        Err(Failure::Backend(format!("the body has another digest, {digits}")))
    }
}
