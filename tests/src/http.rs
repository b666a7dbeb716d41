//! A small HTTP/1.1 client. The tests send thousands of requests, so a process for each would be too slow.

use std::io::{BufRead, BufReader, Read, Write};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// A response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

/// Finds a line of the form `name: value`, such as a header.
pub fn field<'t>(text: &'t str, name: &str) -> Result<&'t str> {
    let mut fields = text.lines().filter_map(|line| line.split_once(": "));
    let found = fields.find(|(key, _)| key.eq_ignore_ascii_case(name));
    Ok(found.with_context(|| format!("{name} is not in:\n{text}"))?.1)
}

/// Sends a request such as `GET /`. Each line of `headers` ends with CRLF. The connection can be reused.
pub fn exchange(
    mut stream: impl Read + Write,
    request: &str,
    headers: &str,
    body: &str,
) -> Result<Response> {
    let request = format!("{request} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes())?;
    let (head, body) = read_message(&mut BufReader::new(stream))?;
    let status = head.split(' ').nth(1).context("the response has no status")?.parse()?;
    Ok(Response { status, head, body })
}

/// Sends a `GET` request, which must receive the status 200.
pub fn get(stream: impl Read + Write, path: &str) -> Result<Response> {
    let response = exchange(stream, &format!("GET {path}"), "", "")?;
    ensure!(response.status == 200, "{path}: {response:?}");
    Ok(response)
}

/// Sends a request with a bearer token and a body of the type `application/FORMAT`. `Value::Null` stands for no body.
pub fn json(
    stream: impl Read + Write,
    request: &str,
    token: Option<&str>,
    format: &str,
    body: Value,
) -> Result<Response> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut headers = format!("Content-Length: {}\r\n", body.len());
    headers.extend(token.map(|token| format!("Authorization: Bearer {token}\r\n")));
    headers.extend((!body.is_empty()).then(|| format!("Content-Type: application/{format}\r\n")));
    exchange(stream, request, &headers, &body).with_context(|| request.to_owned())
}

/// Reads the head and the body of a request or a response.
pub fn read_message(stream: &mut impl BufRead) -> Result<(String, String)> {
    let mut head = String::new();
    while !head.ends_with("\n\n") {
        head += &(line(stream)? + "\n");
    }
    let body = match field(&head, "transfer-encoding") {
        Ok(_) => chunks(stream)?,
        Err(_) => bytes(stream, field(&head, "content-length").map_or(Ok(0), str::parse)?)?,
    };
    Ok((head, String::from_utf8(body)?))
}

fn chunks(stream: &mut impl BufRead) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let length = usize::from_str_radix(&line(stream)?, 16)?;
        body.append(&mut bytes(stream, length)?);
        line(stream)?;
        if length == 0 {
            return Ok(body);
        }
    }
}

fn bytes(stream: &mut impl Read, length: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn line(stream: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(stream.read_line(&mut line)? > 0, "the peer closed the connection");
    Ok(line.trim_end().to_owned())
}
