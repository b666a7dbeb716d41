//! Checks an HTTP server.
//!
//! If only the status matters, the status line alone decides, so that a server with malformed headers can pass. If the
//! body is examined, hyper parses the response, because the headers then determine where the body ends.

use std::error::Error;

use bytes::Bytes;
use holdfast_schema::config::HealthCheck;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::body::BodyCheck;
use super::connection::{Ending, drive};
use super::dialogue::Exchange;
use super::{Connection, USER_AGENT};
use crate::health::failure::Failure;
use crate::health::response::{self, Status};
use crate::health::target::Target;

/// The maximum size of the head of a response whose body is examined.
const MAX_HEAD_BYTES: usize = 64 * 1024;

/// The maximum number of headers in such a response.
const MAX_HEADERS: usize = 256;

pub(super) async fn check(
    connection: &mut Connection,
    target: &Target,
    exchange: &Exchange,
) -> Result<(), Failure> {
    // The request has `Connection: close`. Some servers abort a response if the client closes its direction first.
    connection.ending = Ending::Command(b"");
    let check = &target.health.check;
    let (method, host) = (check.method.as_deref().unwrap_or("GET"), target.host());
    let mut headers = vec![
        ("Host", host.as_str()),
        ("User-Agent", USER_AGENT),
        ("Accept", "*/*"),
        ("Connection", "close"),
    ];
    if matches!(method, "POST" | "PUT" | "PATCH") {
        headers.push(("Content-Length", "0"));
    }
    match BodyCheck::new(check, exchange) {
        None => check_status_line(connection, check, method, &headers).await,
        Some(body) => check_response(connection, check, method, &headers, body).await,
    }
}

async fn check_status_line(
    connection: &mut Connection,
    check: &HealthCheck,
    method: &str,
    headers: &[(&str, &str)],
) -> Result<(), Failure> {
    let headers: String = headers.iter().map(|(name, v)| format!("{name}: {v}\r\n")).collect();
    connection
        .send(format!("{method} {} HTTP/1.1\r\n{headers}\r\n", check.path).as_bytes())
        .await?;
    let mut status = Status::Incomplete;
    let parse = |head: &[u8]| {
        status = response::status(head, check.status.as_ref());
        (status != Status::Incomplete).then_some(head.len())
    };
    connection.receive(parse).await?;
    match status {
        Status::Code(code) => check_status(check, code),
        _ => Err(Failure::backend("the response does not begin with an HTTP status line")),
    }
}

async fn check_response(
    connection: &mut Connection,
    check: &HealthCheck,
    method: &str,
    headers: &[(&str, &str)],
    mut body_check: BodyCheck<'_>,
) -> Result<(), Failure> {
    let request = http::Request::builder().method(method).uri(&check.path);
    let request =
        headers.iter().fold(request, |request, (name, v)| request.header(*name, v.as_bytes()));
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| {
        Failure::Setup(format!("health `path` needs percent-encoding: {error}"))
    })?;
    let (mut sender, driver) = http1::Builder::new()
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_buf_size(MAX_HEAD_BYTES)
        .max_headers(MAX_HEADERS)
        .handshake(TokioIo::new(connection))
        .await
        .map_err(invalid_response)?;
    let call = async {
        let response = sender.send_request(request).await.map_err(invalid_response)?;
        check_status(check, response.status().as_u16())?;
        let mut body = response.into_body();
        while !body_check.has_passed()
            && let Some(frame) = body.frame().await
        {
            if let Some(data) = frame.map_err(invalid_response)?.data_ref() {
                body_check.update(data)?;
            }
        }
        body_check.finish()
    };
    drive(driver, call).await
}

fn check_status(check: &HealthCheck, status: u16) -> Result<(), Failure> {
    let good = match &check.status {
        Some(expected) => expected.contains(status),
        None => (200..400).contains(&status),
    };
    if good { Ok(()) } else { Err(Failure::Backend(format!("HTTP status {status}"))) }
}

fn invalid_response(error: hyper::Error) -> Failure {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    Failure::Backend(format!("HTTP: {error}{cause}"))
}
