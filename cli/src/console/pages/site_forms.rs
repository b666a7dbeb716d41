//! Renders the forms that create a site, move a site to HTTPS, and add servers to a group.

use holdfast_admin::{CertificateList, Route};
use maud::{Html, html};

use crate::console::forms::plain::{self, ALWAYS, STORED_PREFIX, When, is_for_servers};
use crate::console::html::editor;
use crate::console::html::layout::{Page, Refresh};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child, url};

const WEB: When<'static> = When(&[("protocol", &["https", "http"])]);
const HTTPS: When<'static> = When(&[("protocol", &["https"])]);

/// Renders the choice between a new certificate and the stored ones.
async fn certificate_choice(visit: &Visit, when: When<'_>) -> Result<Html, Problem> {
    let certificates = visit.get::<CertificateList>("/v1/certificates").await?.certificates;
    let stored = certificates.into_iter().filter(is_for_servers);
    let stored: Vec<_> = stored
        .map(|c| {
            (format!("{STORED_PREFIX}{}", c.name), format!("Use the stored certificate {}", c.name))
        })
        .collect();
    let denial = visit.denial(Route::AddCertificate);
    let mut sources = vec![("uploaded", "Upload files"), ("acme", "Obtain one with ACME")];
    sources.retain(|_| denial.is_none() || stored.is_empty());
    sources.extend(stored.iter().map(|(value, text)| (value.as_str(), text.as_str())));
    let help = denial.map_or("", |_| "A new certificate needs the role admin.");
    Ok(when.choice(["type", "Certificate", help], &sources, ""))
}

pub async fn new(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::PutConfig)?;
    let protocols = [
        ("https", "HTTPS, with a redirect from HTTP"),
        ("http", "HTTP"),
        ("tcp", "TCP"),
        ("udp", "UDP"),
    ];
    let mut site = vec![
        ALWAYS.input(
            "text",
            ["name", "Name", "The site's group and a new certificate also get this name."],
            "shop",
        ),
        ALWAYS.choice(["protocol", "Protocol", ""], &protocols, ""),
        ALWAYS.input(
            "text",
            ["address", "Address", "The VIP that clients connect to. HTTP and HTTPS need no port."],
            "192.0.2.10",
        ),
        WEB.input(
            "text",
            ["hosts", "Host names", "Other names receive status 404. Without names, the site answers all that no other site has."],
            "shop.example.com, www.example.com",
        ),
    ];
    if visit.config().await?.spec.lip_pool.is_empty() {
        let help = "Unused addresses from which the directors reach the servers, two for each director. The network must route them to the directors; on a LAN, choose them in its subnet. All later sites use them too.";
        site.push(ALWAYS.input(
            "text",
            ["pool", "Local addresses (LIPs)", help],
            "198.51.100.0/28",
        ));
    }
    let check = WEB.input(
        "text",
        ["check", "Health check path", "Without a path, the check only opens a connection."],
        "/healthz",
    );
    let source = certificate_choice(visit, HTTPS).await?;
    let fields = html! {
        section.card { @for field in site { (field) } }
        section.card { (plain::servers("80; for TCP and UDP, the port of the address")) (check) }
        section.card { (source) (HTTPS.certificate()) }
    };
    let page = Page::new(
        "/sites",
        "New site",
        Refresh::Never,
        editor("/review/new-site", "/sites", fields),
    );
    Ok(page.summary(html! { "Enter an address, the servers and, for HTTPS, a certificate. Nothing changes before your review." }))
}

pub async fn https(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::PutConfig)?;
    let name = visit.text("name");
    let site = super::sites::find(&visit.config().await?.spec, name)?;
    let source = certificate_choice(visit, ALWAYS).await?;
    let hosts = ["hosts", "Host names", "The names to certify. The site still answers all names."];
    let fields = html! {
        section.card {
            (source)
            @if site.hosts.is_empty() { (When(&[("type", &["acme"])]).input("text", hosts, "shop.example.com")) }
            (ALWAYS.certificate())
        }
    };
    let body = editor(&url("/review/https", &[("name", name)]), &child("/sites", name), fields);
    let page = Page::new("/sites", format!("Move site {name} to HTTPS"), Refresh::Never, body);
    Ok(page.summary(html! { "The site moves to port 443, and port 80 redirects to it." }))
}

pub fn servers(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::PutGroup)?;
    let fields = html! { section.card { (plain::servers("that of the group's last server")) } };
    let group = visit.text("group");
    let action = url("/review/servers", &[("group", group), ("site", visit.text("site"))]);
    let body = editor(&action, &visit.page_of_group(), fields);
    Ok(Page::new("/groups", format!("Add servers to {group}"), Refresh::Never, body))
}
