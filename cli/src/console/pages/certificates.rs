//! Renders the stored certificates, and the form that uploads one.

use holdfast_admin::{CertificateList, Route, StoredCertificate};
use maud::{Html, html};

use crate::console::forms::plain::{ALWAYS, When, is_for_servers};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{
    Tone, badge, editor, empty, link_button, prose, review_button, span, table,
};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, url};

/// The number of names that are shown for a certificate. The rest appear as a count.
const SHOWN_NAMES: usize = 3;

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let mut certificates = visit.get::<CertificateList>("/v1/certificates").await?.certificates;
    certificates.sort_by_key(|certificate| certificate.expires_in_s);
    let body = html! {
        section #list .card {
            @if certificates.is_empty() {
                (empty(
                    "No certificates yet",
                    "Upload one for a site, or obtain one with ACME.",
                ))
            } @else {
                (listing(visit, &certificates))
            }
        }
    };
    let page = Page::new("/certificates", "Certificates", Refresh::Slow, body);
    let page =
        page.summary(html! { "Server certificates and trusted CAs, ordered by their expiry." });
    Ok(page.actions(link_button(
        "New certificate",
        "/edit/certificate",
        &visit.denial(Route::AddCertificate),
    )))
}

pub fn listing(visit: &Visit, certificates: &[StoredCertificate]) -> Html {
    let rows = html! { @for certificate in certificates { (row(visit, certificate)) } };
    table(&["Certificate", "State", "Expires", "Names~", "Issuer~", "Used by~", ""], rows)
}

pub fn some(names: &[String]) -> Html {
    html! {
        (names[..names.len().min(SHOWN_NAMES)].join(", "))
        @if names.len() > SHOWN_NAMES { " and " (names.len() - SHOWN_NAMES) " more" }
        @if names.is_empty() { span.muted { "none" } }
    }
}

pub fn tone(certificate: &StoredCertificate) -> Tone {
    match certificate.state.as_str() {
        "valid" | "renewing" => Tone::Good,
        "expired" | "failing" => Tone::Bad,
        _ => Tone::Warn,
    }
}

fn row(visit: &Visit, certificate: &StoredCertificate) -> Html {
    let is_for_clients = certificate.kind == "uploaded" && !is_for_servers(certificate);
    let kind = if is_for_clients { "client" } else { &certificate.kind };
    let fields = [("name", certificate.name.as_str()), ("type", kind)];
    html! {
        tr id={ "certificate-" (certificate.name) } {
            th scope="row" { (certificate.name) span.tag { (kind) } }
            td {
                (badge((tone(certificate), &certificate.state)))
                @for problem in &certificate.problems {
                    p.reason { (prose(problem)) }
                }
            }
            td data-label="Expiry" {
                @match certificate.expires_in_s {
                    Some(seconds) if seconds >= 0 => { "in " (span(seconds.unsigned_abs())) }
                    Some(seconds) => { (span(seconds.unsigned_abs())) " ago" }
                    None => "-",
                }
                p.reason { (certificate.expires.as_deref().and_then(|time| time.get(..10)).unwrap_or_default()) }
            }
            td.wide.wrap { (some(&certificate.names)) }
            td.wide.wrap {
                (certificate.issuer.as_deref().unwrap_or("-")) p.reason {
                    (certificate.key_type.as_deref().unwrap_or_default())
                }
            }
            td.wide.wrap { (some(&certificate.used_by)) }
            td { .actions {
                (link_button("Replace", &url("/edit/certificate", &fields), &visit.denial(Route::ReplaceCertificate)))
                (review_button(
                    "Remove",
                    &url("/review/remove-certificate", &fields[..1]),
                    &visit.denial(Route::RemoveCertificate),
                ))
            } }
        }
    }
}

pub fn upload(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::AddCertificate)?;
    let name = visit.text("name");
    let types = [
        ("uploaded", "Server certificate from files"),
        ("acme", "Server certificate from ACME"),
        ("client", "Client certificate for backends"),
        ("ca", "Trusted CA"),
    ];
    let fields = html! {
        section.card {
            @if name.is_empty() { (ALWAYS.input("text", ["name", "Name", "Sites, listeners and groups use this name."], "")) }
            (ALWAYS.choice(["type", "Type", ""], &types, visit.text("type")))
            (When(&[("type", &["acme"])]).input("text", ["hosts", "Host names", ""], "example.com, www.example.com"))
            (ALWAYS.certificate())
        }
    };
    let body = editor(&url("/review/certificate", &[("replaces", name)]), "/certificates", fields);
    let title = if name.is_empty() {
        "New certificate".to_owned()
    } else {
        format!("Replace certificate {name}")
    };
    let summary = html! { "The cluster stores the private key, and never displays it." };
    Ok(Page::new("/certificates", title, Refresh::Never, body).summary(summary))
}
