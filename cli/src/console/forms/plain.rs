//! Renders the fields that do not come from the key table.

use holdfast_admin::StoredCertificate;
use maud::{Html, html};
use serde_json::json;

use crate::console::html::prose;
use crate::operations::certificate_files::DEFAULT_DIRECTORY;

/// The conditions for showing a field. Each condition names another field, and lists the values that it may have.
#[derive(Clone, Copy)]
pub struct When<'w>(pub &'w [(&'w str, &'w [&'w str])]);

pub const ALWAYS: When<'static> = When(&[]);

/// Precedes a certificate's name in the field `type`, if a form chooses a stored certificate.
pub const STORED_PREFIX: &str = "stored.";

/// Whether a site can present a certificate. A client certificate has no names.
pub fn is_for_servers(certificate: &StoredCertificate) -> bool {
    certificate.kind != "ca" && !certificate.names.is_empty()
}

/// A field's name, label and help.
type Names<'n> = [&'n str; 3];

impl When<'_> {
    fn field(self, [name, label, help]: Names<'_>, control: Html) -> Html {
        html! {
            .field data-only=(json!(self.0).to_string()) data-ignored-if-hidden {
                label for=(name) { (label) }
                .control { (control) p.help id={ (name) ".help" } { (prose(help)) } }
            }
        }
    }

    pub fn input(self, kind: &str, names @ [name, ..]: Names<'_>, example: &str) -> Html {
        let control = html! {
            input id=(name) name=(name) type=(kind) placeholder=(example) data-secret[kind == "password"]
                autocomplete="off" autocapitalize="off" spellcheck="false" aria-describedby={ (name) ".help" };
        };
        self.field(names, control)
    }

    pub fn choice(
        self,
        names @ [name, ..]: Names<'_>,
        options: &[(&str, &str)],
        chosen: &str,
    ) -> Html {
        let control = html! {
            select id=(name) name=(name) aria-describedby={ (name) ".help" } {
                @for (value, text) in options { option value=(value) selected[*value == chosen] { (text) } }
            }
        };
        self.field(names, control)
    }

    fn files(self, names @ [name, label, _]: Names<'_>) -> Html {
        let control = html! {
            input type="file" multiple data-into=(name) aria-label={ "Files for: " (label) };
            textarea id=(name) name=(name) rows="3" spellcheck="false" autocomplete="off" data-secret
                placeholder="Choose files, or paste PEM text" aria-describedby={ (name) ".help" } {}
        };
        self.field(names, control)
    }

    /// Renders a certificate's fields, except the host names. The field `type` determines which of them are visible.
    pub fn certificate(self) -> Html {
        let [files, uploaded, acme] =
            [&["uploaded", "client", "ca"][..], &["uploaded", "client"], &["acme"]]
                .map(|types| [self.0, &[("type", types)]].concat());
        let (files, uploaded, acme) = (When(&files), When(&uploaded), When(&acme));
        let usual = [
            files.files([
                "chain",
                "Certificates",
                "PEM, DER or PFX. Select all files together, with the intermediate certificates in any order.",
            ]),
            uploaded.files(["key", "Private key", "Not needed if it is among the files above."]),
            uploaded.input(
                "password",
                [
                    "passphrase",
                    "Passphrase",
                    "For an encrypted key or a PFX file. It is not stored.",
                ],
                "",
            ),
            acme.input(
                "text",
                ["contact", "Contact", "An email address for the CA (optional)."],
                "ops@example.com",
            ),
            acme.choice(
                [
                    "terms",
                    "Terms of the CA",
                    "The host names must lead to an `http` listener on port 80.",
                ],
                &[("", "Not agreed"), ("agreed", "I agree to the terms of service")],
                "",
            ),
        ];
        let other_ca = [
            acme.input("text", ["directory", "ACME directory", ""], DEFAULT_DIRECTORY),
            acme.input(
                "text",
                [
                    "eab-id",
                    "EAB key identifier",
                    "For a CA that requires external account binding.",
                ],
                "",
            ),
            acme.input("password", ["eab-key", "EAB HMAC key", ""], ""),
            acme.files([
                "directory-ca",
                "CA of the directory",
                "Needed if the directors' systems do not trust its server.",
            ]),
        ];
        html! {
            @for field in usual { (field) }
            details { summary { "Another CA than Let's Encrypt" } @for field in other_ca { (field) } }
        }
    }
}

/// Renders the fields in which the user pastes a list of servers. `port` describes the port that applies by default.
pub fn servers(port: &str) -> Html {
    let help = "Paste addresses, host names, URLs, or rows of a spreadsheet with name, address, port and weight. A host name follows its DNS records.";
    let control = html! {
        textarea #servers name="servers" rows="4" spellcheck="false" aria-describedby="servers.help"
            placeholder="10.0.0.11:8080, 10.0.0.12:8080" {}
    };
    html! {
        (ALWAYS.field(["servers", "Servers", help], control))
        (ALWAYS.input("text", ["port", "Port of the servers", "For the servers that have none above."], port))
    }
}
