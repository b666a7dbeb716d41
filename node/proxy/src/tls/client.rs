//! Extracts the values of header variables from a client's verified certificate.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::AttributeTypeAndValue;

pub(crate) struct ClientCertificate {
    /// The subject in the form of RFC 4514, in printable ASCII.
    pub subject: String,
    pub fingerprint: String,
    /// The whole certificate, as DER in base64.
    pub encoded: String,
}

impl ClientCertificate {
    pub fn new(der: &[u8]) -> ClientCertificate {
        let mut names = Vec::new();
        if let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) {
            let sets = certificate.subject().iter();
            names.extend(sets.map(|set| set.iter().map(attribute).collect::<Vec<_>>().join("+")));
        }
        names.reverse();
        let digest = ring::digest::digest(&ring::digest::SHA256, der);
        let fingerprint = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        ClientCertificate { subject: names.join(","), fingerprint, encoded: STANDARD.encode(der) }
    }
}

/// Escapes the value, so that a name such as `x,CN=admin` cannot pose as two attributes.
fn attribute(attribute: &AttributeTypeAndValue) -> String {
    let (oid, value) = (attribute.attr_type(), attribute.as_slice());
    let mut text = match oid2abbrev(oid, oid_registry()) {
        // Applications expect OpenSSL's name for this attribute.
        Ok("Email") => "emailAddress=".to_owned(),
        Ok(name) => format!("{name}="),
        Err(_) => format!("{}=", oid.to_id_string()),
    };
    for (index, character) in value.iter().copied().map(char::from).enumerate() {
        match character {
            '"' | '+' | ',' | ';' | '<' | '>' | '\\' => text.extend(['\\', character]),
            '#' | ' ' if index == 0 => text.extend(['\\', character]),
            ' ' if index + 1 == value.len() => text += "\\20",
            ' '..='~' => text.push(character),
            _ => text += &format!("\\{:02X}", value[index]),
        }
    }
    text
}
