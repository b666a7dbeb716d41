//! Sends and receives HTTP/1 as bytes, for clients and for scripted backends.

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use super::soon;

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

pub struct Wire(pub BufReader<Box<dyn Stream>>);

/// A request or a response.
#[derive(Debug, Default)]
pub struct Message {
    pub line: String,
    /// The fields, with their names in lower case.
    pub fields: Vec<(String, String)>,
    pub body: Vec<u8>,
    pub trailers: Vec<(String, String)>,
}

impl Message {
    pub fn status(&self) -> u16 {
        self.line.split(' ').nth(1).unwrap().parse().unwrap()
    }

    pub fn all(&self, name: &str) -> Vec<&str> {
        self.fields
            .iter()
            .filter(|(found, _)| found == name)
            .map(|(_, value)| value.as_str())
            .collect()
    }

    /// The value of a field that occurs at most once.
    pub fn field(&self, name: &str) -> Option<&str> {
        let values = self.all(name);
        assert!(values.len() < 2, "{name} is repeated in {self:?}");
        values.first().copied()
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// The name of the [`super::Echo`] that has answered.
    #[track_caller]
    pub fn backend(&self) -> String {
        self.field("x-backend")
            .unwrap_or_else(|| panic!("{}: {}", self.line, self.text()))
            .to_owned()
    }

    /// The request that an [`super::Echo`] has received.
    #[track_caller]
    pub fn echoed(&self) -> Message {
        self.backend();
        let (head, body) = self.text().split_once("\n\n").unwrap();
        let mut lines = head.lines();
        let line = lines.next().unwrap().to_owned();
        Message {
            line,
            fields: lines.map(parse_field).collect(),
            body: body.into(),
            trailers: Vec::new(),
        }
    }
}

fn parse_field(line: &str) -> (String, String) {
    let (name, value) = line.split_once(':').unwrap();
    (name.to_ascii_lowercase(), value.trim().to_owned())
}

impl Wire {
    pub fn new(stream: impl Stream + 'static) -> Wire {
        Wire(BufReader::new(Box::new(stream)))
    }

    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        soon(self.0.write_all(bytes.as_ref())).await.unwrap();
        soon(self.0.flush()).await.unwrap();
    }

    pub async fn ask(&mut self, request: &str) -> Message {
        self.send(request).await;
        self.message().await
    }

    /// Sends a GET request. The host is `example.com` unless `fields` has another.
    pub async fn send_get(&mut self, path: &str, fields: &[&str]) {
        let host = (!fields.iter().any(|field| field.starts_with("Host:")))
            .then_some(&"Host: example.com");
        let fields: String =
            host.into_iter().chain(fields).map(|field| format!("{field}\r\n")).collect();
        self.send(format!("GET {path} HTTP/1.1\r\n{fields}\r\n")).await;
    }

    pub async fn get(&mut self, path: &str, fields: &[&str]) -> Message {
        self.send_get(path, fields).await;
        self.message().await
    }

    /// Sends a response with status 200.
    pub async fn respond(&mut self, fields: &[&str], body: &str) {
        let fields: String = fields.iter().map(|field| format!("{field}\r\n")).collect();
        self.send(format!(
            "HTTP/1.1 200 OK\r\n{fields}Content-Length: {}\r\n\r\n{body}",
            body.len()
        ))
        .await;
    }

    /// Waits for a byte, and returns false if the stream ends instead.
    pub async fn has_more(&mut self) -> bool {
        self.0.fill_buf().await.is_ok_and(|bytes| !bytes.is_empty())
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        soon(self.0.read_line(&mut line)).await.unwrap();
        line.strip_suffix("\r\n")
            .unwrap_or_else(|| panic!("the stream ended after {line:?}"))
            .to_owned()
    }

    async fn fields(&mut self) -> Vec<(String, String)> {
        let mut fields = Vec::new();
        loop {
            match self.line().await.as_str() {
                "" => return fields,
                line => fields.push(parse_field(line)),
            }
        }
    }

    pub async fn head(&mut self) -> Message {
        Message { line: self.line().await, fields: self.fields().await, ..Message::default() }
    }

    pub async fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        soon(self.0.read_exact(&mut bytes)).await.unwrap();
        bytes
    }

    /// Reads one chunk of a body. The last chunk is empty.
    pub async fn chunk(&mut self) -> Vec<u8> {
        let size = usize::from_str_radix(&self.line().await, 16).unwrap();
        let data = self.bytes(size).await;
        if size > 0 {
            assert_eq!(self.line().await, "");
        }
        data
    }

    /// Reads a message whose body has a length or is chunked.
    pub async fn message(&mut self) -> Message {
        let mut message = self.head().await;
        if let Some(length) = message.field("content-length") {
            assert_eq!(message.field("transfer-encoding"), None);
            message.body = self.bytes(length.parse().unwrap()).await;
        } else if message.field("transfer-encoding") == Some("chunked") {
            while let data @ [_, ..] = &self.chunk().await[..] {
                message.body.extend(data);
            }
            message.trailers = self.fields().await;
        }
        message
    }

    /// Reads until the peer closes or resets the connection.
    pub async fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        let _ = soon(self.0.read_to_end(&mut rest)).await;
        String::from_utf8_lossy(&rest).into_owned()
    }
}
