//! Implements `holdfast console`, a web server that is a client of the admin API.
//!
//! The server renders all HTML. The browser loads a document without data, and its script then fetches the current page
//! repeatedly and merges it into that document.
//!
//! - [`server`] accepts connections, [`site`] validates `Host` and `Origin`, and [`routes`] dispatches requests.
//! - [`logins`] holds each browser's rights. Each role has a [`monitor`], which polls the cluster into a [`view`].
//! - [`pages`] renders the view with the elements in [`html`], and [`forms`] derives forms from the key table.
//! - [`changes`] turns a form into a request to the admin API, which is sent only after the user has reviewed it.
//!
//! The console loads nothing from other hosts. Its content security policy permits only its own scripts and styles, and
//! text from users, clients and backends is escaped.

mod changes;
mod forms;
mod html;
mod logins;
mod monitor;
mod pages;
mod problem;
mod routes;
mod server;
mod site;
mod view;
mod visit;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;

use clap::Args;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

use crate::client::Client;
use crate::failure::Failure;
use crate::output::Context;
use crate::output::Output;
use logins::Logins;
use site::Site;

#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// The address to listen on; any other than loopback needs --certificate [default: a free port of 127.0.0.1]
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Serve a team over TLS with this PEM file: the server's certificate, followed by its intermediate certificates
    #[arg(long, value_name = "FILE", requires = "listen")]
    certificate: Option<PathBuf>,
    /// A PEM file with the private key, without a passphrase; not needed if the key is in the certificate's file
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Serve a team behind a reverse proxy, under this https URL, which may have a path
    #[arg(long, value_name = "URL", requires = "listen", value_parser = site::Public::parse)]
    url: Option<site::Public>,
    /// Take the members' addresses from the header X-Forwarded-For of this proxy; may be repeated
    #[arg(long, value_name = "ADDRESS", requires = "url")]
    trusted_proxy: Vec<IpAddr>,
}

/// The state that all connections share.
struct Console {
    /// The admin API client. On loopback, every login has this client's rights. In a team's console, the client only
    /// determines which directors to contact, and each login has its own token.
    client: Client,
    output: Output,
    site: Site,
    logins: Logins,
}

impl Console {
    /// Prints the console's address. On loopback, the address contains a new one-time code.
    fn print_link(&self) -> Result<(), Failure> {
        let mut url = self.site.url();
        if !self.site.is_team() {
            // Put the code in the URL's fragment, which is never sent to a server, so that a link preview cannot redeem
            // the code.
            url += &format!("#code={}", self.logins.new_code());
        }
        self.output.text(&if self.output.is_json() {
            json!({ "url": url }).to_string()
        } else {
            url
        })
    }

    /// Prints a note, unless the output is JSON.
    fn note(&self, text: &str) {
        if !self.output.is_json() {
            self.output.note(text);
        }
    }
}

pub async fn run(context: &Context, args: ConsoleArgs) -> Result<(), Failure> {
    let address = args.listen.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
    let tls =
        args.certificate.map(|file| site::Tls::load(&file, args.key.as_deref())).transpose()?;
    if tls.is_none() {
        if !address.ip().is_loopback() {
            return Err(Failure::usage(
                format!("{} is not a loopback address, so the console needs TLS", address.ip()),
                "add --certificate and --key, or listen on 127.0.0.1 and forward the port with `ssh -L`",
            ));
        }
        // Contact the director now, so that a wrong socket or token is reported in the terminal rather than in the
        // browser.
        logins::identify(&context.client).await?;
    }
    let failed = |error: std::io::Error| {
        Failure::error(
            format!("cannot listen on {address}: {error}"),
            "choose another address with --listen",
        )
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let console = Rc::new(Console {
        client: context.client.clone(),
        output: context.output,
        site: Site {
            address: listener.local_addr().map_err(failed)?,
            tls,
            public: args.url,
            proxies: args.trusted_proxy,
        },
        logins: Logins::default(),
    });
    let handle =
        |kind| signal(kind).map_err(|e| Failure::error(format!("cannot handle signals: {e}"), ""));
    let (mut interrupt, mut terminate) =
        (handle(SignalKind::interrupt())?, handle(SignalKind::terminate())?);
    let usage = match console.site.is_team() {
        true if console.site.public.is_some() => {
            "Members log in with their tokens, through the proxy:"
        }
        true => "Members log in with their tokens, under a name that the certificate contains:",
        false => "Open this link, which works once:",
    };
    console.note(&format!(
        "Serving the console for {} until Ctrl-C.\n{usage}",
        context.client.target()
    ));
    console.print_link()?;
    let tasks = LocalSet::new();
    tokio::select! {
        () = tasks.run_until(server::serve(listener, console, server::LIMITS)) => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}
