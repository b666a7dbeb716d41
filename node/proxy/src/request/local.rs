//! Builds the responses that the proxy generates itself.

use std::rc::Rc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderValue, Method, Response, StatusCode};

use super::{CleanRequest, Download, Exchange, Failure};
use crate::routing::{Redirect, Rule};

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

pub(super) fn error(
    failure: Failure,
    rule: Option<&Rule>,
    request: &CleanRequest,
    exchange: &Rc<Exchange>,
) -> Response<Download> {
    exchange.fail(failure);
    let page = rule.and_then(|rule| rule.error_page(failure.status()));
    let (content_type, body) = page.unwrap_or((TEXT, failure.message().into()));
    let mut response = response(failure.status(), content_type, body, request, exchange);
    let variables = request.valid().variables(&exchange.origin);
    rule.inspect(|rule| rule.response_edits.apply(response.headers_mut(), variables));
    response
}

pub(super) fn redirect(
    redirect: &Redirect,
    request: &CleanRequest,
    exchange: &Rc<Exchange>,
) -> Result<Response<Download>, Failure> {
    let location =
        redirect.location(request.valid().variables(&exchange.origin)).ok_or(Failure::BadTarget)?;
    let mut response =
        response(redirect.status(&request.head().method), TEXT, Bytes::new(), request, exchange);
    response.headers_mut().insert(LOCATION, location);
    Ok(response)
}

pub(super) fn response(
    status: StatusCode,
    content_type: HeaderValue,
    body: Bytes,
    request: &CleanRequest,
    exchange: &Rc<Exchange>,
) -> Response<Download> {
    let has_content = !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let length = body.len();
    let sent =
        if has_content && request.head().method != Method::HEAD { body } else { Bytes::new() };
    let mut response = Response::new(Download::fixed(sent, exchange.clone()));
    *response.status_mut() = status;
    if has_content {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        if length > 0 {
            response.headers_mut().insert(CONTENT_TYPE, content_type);
        }
    }
    response
}
