//! Checks a gRPC server by calling `grpc.health.v1.Health/Check`. The request and the response have one field each, so
//! this module encodes and decodes them itself.

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Request, StatusCode};

use super::connection::{HIDDEN, drive};
use super::{Connection, UNVERIFIED, USER_AGENT};
use crate::health::failure::{Failure, quote};
use crate::health::target::Target;

/// The maximum size of a response's headers, and of its body.
const MAX_RESPONSE_BYTES: usize = 16 * 1024;

/// The protobuf key of the request's field `service`: number 1, length-delimited.
const SERVICE_KEY: u8 = 0x0a;

/// The protobuf key of the response's field `status`: number 1, varint.
const STATUS_KEY: u64 = 0x08;

/// The gRPC status codes `PERMISSION_DENIED` and `UNAUTHENTICATED`.
const DENIED: [&str; 2] = ["7", "16"];

/// Formats a part of a reply for use in a failure message.
type Show = fn(&[u8]) -> String;

pub(super) async fn check(
    connection: &mut Connection,
    target: &Target,
    password: Option<&str>,
) -> Result<(), Failure> {
    let check = &target.health.check;
    let is_withheld = password.is_some() && !target.reveals_password;
    let password = password.filter(|_| !is_withheld);
    let refusal =
        |reason: &str| Failure::Refused(if is_withheld { UNVERIFIED } else { reason }.to_owned());
    let has_account = check.password_file.is_some();
    let scheme = if check.begins_with_tls() { "https" } else { "http" };
    let mut request =
        Request::post(format!("{scheme}://{}/grpc.health.v1.Health/Check", target.host()))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", USER_AGENT)
            .body(())
            .map_err(|error| Failure::Setup(format!("health `host` is not usable: {error}")))?;
    if let Some(password) = password {
        let mut token = HeaderValue::try_from(format!("Bearer {password}").into_bytes())
            .map_err(|_| Failure::Setup("the password has a control character".to_owned()))?;
        token.set_sensitive(true);
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    // Hide the server's text if a token is sent, because the server may repeat the token in its replies or in the debug
    // data of a GOAWAY frame.
    let show: Show = if password.is_some() { |_| HIDDEN.to_owned() } else { quote };
    let failed = |error: h2::Error| match error.reason().filter(|_| password.is_some()) {
        Some(reason) => Failure::Backend(format!("HTTP/2: {reason}")),
        None => Failure::Backend(format!("HTTP/2: {error}")),
    };
    let (client, driver) = h2::client::Builder::new()
        .enable_push(false)
        .max_header_list_size(MAX_RESPONSE_BYTES as u32)
        .handshake::<_, Bytes>(connection)
        .await
        .map_err(failed)?;
    let call = async {
        let mut client = client.ready().await.map_err(failed)?;
        let (response, mut stream) = client.send_request(request, false).map_err(failed)?;
        let message = request_message(check.service.as_deref().unwrap_or_default());
        stream.send_data(message.into(), true).map_err(failed)?;
        let (head, mut body) = response.await.map_err(failed)?.into_parts();
        if has_account && matches!(head.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(refusal(&format!("HTTP status {}", head.status.as_u16())));
        }
        if head.status != StatusCode::OK {
            return Err(Failure::Backend(format!("HTTP status {}", head.status.as_u16())));
        }
        let mut message = Vec::new();
        while let Some(data) = body.data().await {
            message.extend_from_slice(&data.map_err(failed)?);
            if message.len() > MAX_RESPONSE_BYTES {
                return Err(Failure::backend("the gRPC response is too long"));
            }
        }
        // A response without a message has its status in the headers.
        let trailers = body.trailers().await.map_err(failed)?.unwrap_or(head.headers);
        let is_denied = trailers
            .get("grpc-status")
            .is_some_and(|code| DENIED.iter().any(|denied| code == *denied));
        check_call_status(&trailers, show).map_err(|failure| {
            if has_account && is_denied { refusal(failure.text()) } else { failure }
        })?;
        check_serving_status(&message, show)
    };
    drive(driver, call).await
}

/// A `HealthCheckRequest`, preceded by the flag for compression and by its length.
fn request_message(service: &str) -> Vec<u8> {
    let mut field = vec![SERVICE_KEY];
    let mut length = service.len();
    while length >= 0x80 {
        field.push(length as u8 | 0x80);
        length >>= 7;
    }
    field.push(length as u8);
    field.extend_from_slice(service.as_bytes());
    [&[0][..], &(field.len() as u32).to_be_bytes(), &field].concat()
}

fn check_call_status(trailers: &HeaderMap, show: Show) -> Result<(), Failure> {
    let value = |name| trailers.get(name).map(|value| value.as_bytes());
    let code = value("grpc-status").and_then(|code| str::from_utf8(code).ok()?.parse::<u8>().ok());
    let meaning = match code {
        Some(0) => return Ok(()),
        None => return Err(Failure::backend("the response has no gRPC status")),
        Some(5) => "the server does not know the service".to_owned(),
        Some(12) => "the server does not implement grpc.health.v1".to_owned(),
        Some(_) => show(value("grpc-message").unwrap_or_default()),
    };
    Err(Failure::Backend(format!("gRPC status {}: {meaning}", code.unwrap_or_default())))
}

fn check_serving_status(message: &[u8], show: Show) -> Result<(), Failure> {
    let status = match serving_status(message) {
        Some(1) => return Ok(()),
        Some(2) => "NOT_SERVING",
        Some(3) => "SERVICE_UNKNOWN",
        Some(_) => "UNKNOWN",
        None => return Err(Failure::Backend(format!("invalid gRPC message {}", show(message)))),
    };
    Err(Failure::Backend(format!("the gRPC server reports {status}")))
}

/// Reads the status from an uncompressed `HealthCheckResponse`. Unknown fields are skipped.
fn serving_status(message: &[u8]) -> Option<u64> {
    let (length, mut fields) = message.strip_prefix(&[0])?.split_first_chunk()?;
    (u32::from_be_bytes(*length) as usize == fields.len()).then_some(())?;
    let mut status = 0;
    while !fields.is_empty() {
        let key = varint(&mut fields)?;
        let skipped = match key & 7 {
            0 => {
                let value = varint(&mut fields)?;
                status = if key == STATUS_KEY { value } else { status };
                0
            }
            1 => 8,
            2 => usize::try_from(varint(&mut fields)?).ok()?,
            5 => 4,
            _ => return None,
        };
        fields = fields.get(skipped..)?;
    }
    Some(status)
}

/// Removes a variable-length integer from the front of `bytes`.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = bytes.iter().take(10).position(|byte| *byte < 0x80)? + 1;
    let digits = bytes.split_off(..length)?;
    Some(digits.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_the_service() {
        assert_eq!(request_message("db"), b"\0\0\0\0\x04\x0a\x02db");
        assert_eq!(request_message(&"x".repeat(300))[..8], *b"\0\0\0\x01\x2f\x0a\xac\x02");
    }

    #[test]
    fn status_is_found_among_unknown_fields() {
        assert_eq!(serving_status(b"\0\0\0\0\0"), Some(0));
        assert_eq!(serving_status(b"\0\0\0\0\x09\x12\x02\x08\x02\x08\x01\x18\xac\x02"), Some(1));
        assert_eq!(serving_status(b"\0\0\0\0\x02\x12\x09"), None);
        assert_eq!(serving_status(b"\0\0\0\0\x03\x08\x01"), None);
        assert_eq!(serving_status(b"\x01\0\0\0\x02\x08\x01"), None, "the message is compressed");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_fields_cause_no_panic(fields: Vec<u8>) {
            serving_status(&[&[0][..], &(fields.len() as u32).to_be_bytes(), &fields].concat());
        }
    }
}
