//! Corrects a redirect that leads to the backend's own port. Web servers write their port into redirects, but clients
//! cannot reach that port at the site's name.
//!
//! If a `Location` names the request's host with the backend's port, it gets the scheme and port that the client has
//! used. A redirect that changes only the port, or that leads to another listener, is left alone.

use std::net::SocketAddr;

use holdfast_schema::config::Variable;
use http::header::LOCATION;
use http::{HeaderMap, HeaderValue};

use super::url::Url;
use super::{Routing, Variables};

impl Routing {
    /// Corrects the `Location` of a response from the backend's `port`, to a client that has connected to `front`.
    pub fn correct_location(
        &self,
        headers: &mut HeaderMap,
        variables: Variables,
        front: SocketAddr,
        port: u16,
    ) {
        let Some(value) = headers.get_mut(LOCATION) else { return };
        let url = value.to_str().ok().and_then(|text| Url::parse(text, variables.origin.is_secure));
        let own = format!("{}:{port}", variables.get(Variable::Host));
        let Some(url) = url.filter(|url| url.has_port() && url.is_at(own.as_bytes())) else {
            return;
        };
        // The redirect is intended if the client can follow it, or if it only changes the port.
        if url.is_at(variables.authority)
            || self.listener(SocketAddr::new(front.ip(), port)).is_some()
            || url.rest == variables.path_and_query()
        {
            return;
        }
        if let Ok(corrected) = HeaderValue::try_from((variables.site() + url.rest).into_bytes()) {
            *value = corrected;
        }
    }
}
