//! Decides which responses are compressed, and compresses them as they stream.

use std::io::Write;
use std::rc::Rc;
use std::task::{Context, Poll};

use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE,
    CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use hyper::body::Frame;

use super::download::Item;
use super::headers::{has_token, items};
use crate::limits::COMPRESSORS;

/// Shorter bodies are not compressed, because the saving is less than gzip's overhead.
const MIN_LENGTH: u64 = 256;
const LEVEL: u32 = 3;
const INFALLIBLE: &str = "writing to a vector cannot fail";

/// Whether a request's `Accept-Encoding` permits gzip.
pub(super) fn is_accepted(request: &HeaderMap) -> bool {
    let quality_of = |coding: &[u8]| {
        items(request, &ACCEPT_ENCODING).find_map(|item| {
            let mut parts = item.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            parts.next().filter(|name| name.eq_ignore_ascii_case(coding))?;
            Some(match parts.next() {
                Some([b'q' | b'Q', b'=', value @ ..]) => {
                    value.iter().any(|digit| matches!(digit, b'1'..=b'9'))
                }
                _ => true,
            })
        })
    };
    quality_of(b"gzip").or_else(|| quality_of(b"*")).unwrap_or(false)
}

/// Adapts the header of a response, and returns a compressor if the body is to be compressed.
///
/// `wanted` is false if the client does not accept gzip or the response has no body.
pub(super) fn negotiate(
    request: &HeaderMap,
    status: StatusCode,
    headers: &mut HeaderMap,
    wanted: bool,
    compressors: &Rc<()>,
) -> Option<Box<Compressor>> {
    if status == StatusCode::NOT_MODIFIED {
        // If the client is revalidating the compressed response, weaken the `ETag` here too, so that it matches the tag
        // in the client's cache.
        if let Some(weak) = weak_etag(headers)
            && items(request, &IF_NONE_MATCH).any(|tag| tag == weak.as_bytes())
        {
            headers.insert(ETAG, weak);
            add_vary(headers);
        }
        return None;
    }
    if !is_compressible(status, headers) {
        return None;
    }
    add_vary(headers);
    if !wanted || Rc::strong_count(compressors) > COMPRESSORS {
        return None;
    }
    for name in [
        CONTENT_LENGTH.as_str(),
        ACCEPT_RANGES.as_str(),
        "content-md5",
        "content-digest",
        "repr-digest",
        "digest",
    ] {
        headers.remove(name);
    }
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    if let Some(weak) = weak_etag(headers) {
        headers.insert(ETAG, weak);
    }
    Some(Box::new(Compressor {
        encoder: Some(GzEncoder::new(Vec::new(), Compression::new(LEVEL))),
        unflushed: false,
        trailers: None,
        _counted: compressors.clone(),
    }))
}

fn add_vary(headers: &mut HeaderMap) {
    if !has_token(headers, &VARY, "accept-encoding") && !has_token(headers, &VARY, "*") {
        headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
}

/// Returns the weak form of a strong `ETag`. A strong tag promises identical bytes, which compression breaks.
fn weak_etag(headers: &HeaderMap) -> Option<HeaderValue> {
    let strong =
        headers.get(ETAG).map(HeaderValue::as_bytes).filter(|tag| !tag.starts_with(b"W/"))?;
    HeaderValue::from_bytes(&[b"W/", strong].concat()).ok()
}

fn is_compressible(status: StatusCode, headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let length = text(CONTENT_LENGTH).and_then(|length| length.parse::<u64>().ok());
    !matches!(status, StatusCode::NO_CONTENT | StatusCode::PARTIAL_CONTENT)
        && length.is_none_or(|length| length >= MIN_LENGTH)
        && !headers.contains_key(CONTENT_ENCODING)
        && !headers.contains_key(CONTENT_RANGE)
        && !has_token(headers, &CACHE_CONTROL, "no-transform")
        && text(CONTENT_TYPE).is_some_and(is_text)
}

fn is_text(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match media_type.split_once('/') {
        // An event stream would occupy a compressor for hours.
        Some(("text", subtype)) => subtype != "event-stream",
        Some((_, subtype)) if subtype.starts_with("grpc") => false,
        Some((
            "application",
            "json" | "x-ndjson" | "javascript" | "x-javascript" | "xml" | "wasm",
        )) => true,
        Some((_, subtype)) => subtype.ends_with("+json") || subtype.ends_with("+xml"),
        None => false,
    }
}

pub(super) struct Compressor {
    /// `None` after the end of the compressed data.
    encoder: Option<GzEncoder<Vec<u8>>>,
    unflushed: bool,
    trailers: Option<Frame<bytes::Bytes>>,
    _counted: Rc<()>,
}

impl Compressor {
    pub fn has_ended(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }

    /// Returns the next compressed frame. Whenever `source` is pending, the encoder is flushed to the client.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut source: impl FnMut(&mut Context<'_>) -> Poll<Item>,
    ) -> Poll<Item> {
        let Some(encoder) = &mut self.encoder else {
            return Poll::Ready(self.trailers.take().map(Ok));
        };
        loop {
            match source(cx)? {
                Poll::Pending if !self.unflushed => return Poll::Pending,
                Poll::Pending => {
                    encoder.flush().expect(INFALLIBLE);
                    self.unflushed = false;
                }
                Poll::Ready(Some(frame)) if frame.is_data() => {
                    encoder.write_all(frame.data_ref().map_or(&[], |data| data)).expect(INFALLIBLE);
                    self.unflushed = true;
                }
                Poll::Ready(trailers) => {
                    encoder.try_finish().expect(INFALLIBLE);
                    let last = std::mem::take(encoder.get_mut());
                    (self.encoder, self.trailers) = (None, trailers);
                    return Poll::Ready(Some(Ok(Frame::data(last.into()))));
                }
            }
            if !encoder.get_ref().is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(
                    std::mem::take(encoder.get_mut()).into(),
                ))));
            }
        }
    }
}
