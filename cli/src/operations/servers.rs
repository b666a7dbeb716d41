//! Parses pasted lists of servers: spreadsheet rows, URLs, host names or comma-separated values.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use holdfast_schema::config::keys::BACKEND;
use holdfast_schema::config::{
    BackendSpec, DiscoverySpec, DiscoveryType, GroupSpec, check_name, limits, parse_endpoint,
};

const MAX_SERVERS: usize = 1_000;

#[derive(Default)]
struct Server {
    name: Option<String>,
    host: String,
    port: Option<u16>,
    weight: Option<u16>,
    /// Whether a URL has the scheme `https`.
    uses_tls: Option<bool>,
}

#[derive(Clone, Copy, PartialEq)]
enum Column {
    Name,
    Address,
    Port,
    Weight,
    Other,
}

fn cells(line: &str) -> Vec<&str> {
    let item =
        line.trim_start().strip_prefix(['-', '*', '•']).and_then(|rest| rest.strip_prefix(' '));
    let line = item.unwrap_or(line).trim_end().trim_end_matches(';');
    let cells: Vec<&str> =
        match ['\t', ';', ','].into_iter().find(|separator| line.contains(*separator)) {
            Some(separator) => line.split(separator).collect(),
            None => line.split_whitespace().collect(),
        };
    cells
        .into_iter()
        .map(|cell| cell.trim().trim_matches(['"', '\'', '\u{feff}', '\u{200b}']))
        .collect()
}

/// Parses a header row, and returns the meaning of each column.
fn headings(cells: &[&str]) -> Option<Vec<Column>> {
    let column = |cell: &&str| match cell.to_lowercase().replace([' ', '-', '_'], "").as_str() {
        "name" | "server" | "servername" | "backend" | "host" | "hostname" => Column::Name,
        "address" | "ip" | "ipaddress" | "ipv4" | "ipv6" | "url" | "fqdn" => Column::Address,
        "port" => Column::Port,
        "weight" => Column::Weight,
        _ => Column::Other,
    };
    let mut columns: Vec<Column> = cells.iter().map(column).collect();
    if !columns.contains(&Column::Address) {
        *columns.iter_mut().rfind(|column| **column == Column::Name)? = Column::Address;
    }
    (!cells.iter().any(|cell| cell.contains(['.', ':']))).then_some(columns)
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn port(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|port| *port > 0).ok_or_else(|| format!("{text:?} is not a port"))
}

impl Server {
    fn at(text: &str) -> Result<Server, String> {
        let lower = text.to_ascii_lowercase();
        let (uses_tls, rest) = match lower.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => {
                (Some(scheme == "https"), rest.trim_end_matches('/'))
            }
            _ => (None, lower.as_str()),
        };
        if rest.contains(['/', '?', '@']) {
            return Err(format!("{text:?} has more than a host and a port"));
        }
        let (host, port) = match (parse_endpoint(rest), rest.split_once(':')) {
            (Ok(address), _) => {
                (address.ip().to_string(), Some(address.port()).filter(|port| *port > 0))
            }
            (_, Some((host, number))) => (host.to_owned(), Some(port(number)?)),
            (_, None) => (rest.to_owned(), None),
        };
        let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
        let is_name = last_label.starts_with(char::is_alphabetic)
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        match is_name || host.parse::<IpAddr>().is_ok() {
            true => Ok(Server { host, port, uses_tls, ..Server::default() }),
            false => Err(format!("{text:?} is neither an address nor a host name")),
        }
    }

    fn set(&mut self, column: Column, text: &str) -> Result<(), String> {
        match (column, BACKEND.key("weight")) {
            (Column::Name, _)
                if matches!(text, "backup" | "down" | "disabled") || text.contains('=') =>
            {
                return Err(format!(
                    "{text:?} looks like an option; remove it, and edit the backend afterwards"
                ));
            }
            (Column::Name, _) if self.name.is_none() => self.name = Some(text.to_owned()),
            (Column::Port, _) if self.port.is_none_or(|own| port(text) == Ok(own)) => {
                self.port = Some(port(text)?)
            }
            (Column::Weight, Some(key)) if self.weight.is_none() => {
                self.weight =
                    Some(key.number(text).map_err(|cause| format!("the weight: {cause}"))? as u16)
            }
            (Column::Other, _) => {}
            _ => {
                return Err(format!(
                    "{text:?} has no meaning; remove it, or add a first row with headings such as name, address, port"
                ));
            }
        }
        Ok(())
    }
}

/// Whether the text is a host name, with or without a port.
pub fn is_host(text: &str) -> bool {
    Server::at(text)
        .is_ok_and(|server| server.uses_tls.is_none() && server.host.parse::<IpAddr>().is_err())
}

fn row_with_headings(cells: &[&str], columns: &[Column]) -> Result<Server, String> {
    let mut given: Vec<_> =
        columns.iter().zip(cells).filter(|(_, cell)| !cell.is_empty()).collect();
    let at = given
        .iter()
        .position(|(column, _)| **column == Column::Address)
        .ok_or("the address is missing")?;
    let mut server = Server::at(given.remove(at).1)?;
    given.into_iter().try_for_each(|(column, cell)| server.set(*column, cell))?;
    Ok(server)
}

/// Parses a row that holds either a list of servers or one named server. The first number after a server is its port,
/// and the second is its weight.
fn row(cells: &[&str], is_list: bool) -> Result<Vec<Server>, String> {
    // Parse the cells by position (name, address, port, weight) if the name is a number, or if a weight follows an
    // empty port. The code below would misread the number in both cases.
    if let [name, address, rest @ ..] = cells
        && address.contains(['.', ':'])
        && rest.len() <= 2
        && rest.iter().all(|cell| is_number(cell))
        && (is_number(name) || matches!(rest, ["", weight] if !weight.is_empty()))
    {
        return Ok(vec![row_with_headings(
            cells,
            &[Column::Name, Column::Address, Column::Port, Column::Weight],
        )?]);
    }
    let words: Vec<&str> = cells.iter().flat_map(|cell| cell.split_whitespace()).collect();
    let only = |is_address: fn(&str) -> bool| {
        let mut found = words.iter().filter(|word| is_address(word));
        found.next().filter(|_| found.next().is_none())
    };
    let address = only(|word| word.contains(['.', ':']))
        .or_else(|| only(|word| parse_endpoint(word).is_ok()).filter(|_| !is_list));
    let mut servers = Vec::from_iter(address.copied().map(Server::at).transpose()?);
    for word in words.iter().filter(|word| Some(*word) != address) {
        match servers.last_mut() {
            Some(server) if is_number(word) => server
                .set(if server.port.is_none() { Column::Port } else { Column::Weight }, word)?,
            Some(server) if address.is_some() && !word.contains(':') => {
                server.set(Column::Name, word)?
            }
            _ => servers.push(Server::at(word)?),
        }
    }
    Ok(servers)
}

fn parse(text: &str) -> Result<Vec<Server>, String> {
    let (mut servers, mut columns) = (Vec::new(), None);
    for (line, number) in text.lines().filter_map(|line| line.split('#').next()).zip(1..) {
        let cells = cells(line);
        let read = match (&columns, headings(&cells)) {
            _ if cells.iter().all(|cell| cell.is_empty()) => continue,
            (None, found @ Some(_)) if servers.is_empty() => {
                columns = found;
                continue;
            }
            (Some(columns), _) => row_with_headings(&cells, columns).map(|server| vec![server]),
            (None, _) => row(
                &cells,
                line.contains([',', ';'])
                    && !cells.iter().any(|cell| !cell.is_empty() && is_number(cell)),
            ),
        };
        servers.extend(read.map_err(|cause| format!("line {number}: {cause}"))?);
        if servers.len() > MAX_SERVERS {
            return Err(format!("there are more than {MAX_SERVERS} servers; use a cluster file"));
        }
    }
    Some(servers)
        .filter(|servers| !servers.is_empty())
        .ok_or_else(|| "enter at least one server".to_owned())
}

/// Adds servers to a group. A host name becomes a DNS source. If the group is empty and all new servers have `https`
/// URLs, the group is set to use TLS.
pub fn add(group: &mut GroupSpec, text: &str, default_port: Option<u16>) -> Result<(), String> {
    let servers = parse(text)?;
    let mut names: HashSet<String> = group
        .backends
        .iter()
        .map(|b| b.name.clone())
        .chain(group.discovery.iter().map(|s| s.name.clone()))
        .collect();
    group.backend_tls |=
        names.is_empty() && servers.iter().all(|server| server.uses_tls == Some(true));
    for Server { name, host, port, weight, uses_tls } in servers {
        if uses_tls.is_some_and(|uses_tls| uses_tls != group.backend_tls) {
            return Err(format!(
                "{host}: the servers of a group must all use https, or none of them"
            ));
        }
        let port =
            port.or(uses_tls.map(|uses_tls| if uses_tls { 443 } else { 80 })).or(default_port);
        let base = name
            .as_ref()
            .unwrap_or(&host)
            .replace(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c), "-");
        let base: String =
            base.trim_matches(['-', '.', '_']).chars().take(limits::NAME_CHARS - 6).collect();
        let with_port = format!("{base}-{}", port.unwrap_or(0));
        let name = [base, with_port]
            .into_iter()
            .find(|name| names.insert(name.clone()))
            .ok_or_else(|| format!("the name of {host} is in use"))?;
        check_name(&name).map_err(|fault| format!("the name of {host} {fault}"))?;
        let weight = weight.unwrap_or(BackendSpec::default().weight);
        match host.parse().map(|ip| SocketAddr::new(ip, port.unwrap_or(0))) {
            Ok(address) if group.backends.iter().all(|other| other.address != address) => {
                group.backends.push(BackendSpec { weight, ..BackendSpec::new(&name, address) })
            }
            Err(_)
                if group
                    .discovery
                    .iter()
                    .all(|other| (other.host.as_ref(), other.port) != (Some(&host), port)) =>
            {
                group.discovery.push(DiscoverySpec {
                    name,
                    kind: DiscoveryType::Dns,
                    host: Some(host),
                    port,
                    weight,
                    ..Default::default()
                })
            }
            _ => return Err(format!("{host} would be in the group twice")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> String {
        let mut group = GroupSpec::new("g");
        add(&mut group, text, Some(80)).err().unwrap_or_else(|| {
            let backends =
                group.backends.iter().map(|b| format!("{} {} {}", b.name, b.address, b.weight));
            Vec::from_iter(backends.chain(
                group.discovery.iter().map(|s| format!("dns {}:{}", s.target(), s.port.unwrap())),
            ))
            .join(", ")
        })
    }

    #[test]
    fn pasted_servers_are_read_or_the_fault_is_named() {
        for (text, expected) in [
            (
                "web1\t10.0.0.1\t8080\t5\r\n\r\n10.0.0.2 web2.lan # rack 2\r\n",
                "web1 10.0.0.1:8080 5, web2.lan 10.0.0.2:80 100",
            ),
            ("\u{feff}Name;Rack;IP Address;Weight\n\"Web 1\";;10.0.0.1;7", "Web-1 10.0.0.1:80 7"),
            ("10.0.0.1:81, 10.0.0.1:82,", "10.0.0.1 10.0.0.1:81 100, 10.0.0.1-82 10.0.0.1:82 100"),
            ("10.0.0.1, app.test", "10.0.0.1 10.0.0.1:80 100, dns app.test:80"),
            (
                "https://[2001:db8::1]/ HTTPS://app.test:8443",
                "2001-db8--1 [2001:db8::1]:443 100, dns app.test:8443",
            ),
            ("a, b;\n- \"c:81\"", "dns a:80, dns b:80, dns c:81"),
            ("w\t10.0.0.1\t\t50\n2\t10.0.0.2\t81", "w 10.0.0.1:80 50, 2 10.0.0.2:81 100"),
            (
                "10.0.0.1 backup",
                "line 1: \"backup\" looks like an option; remove it, and edit the backend afterwards",
            ),
            ("\n10.0.0.256", "line 2: \"10.0.0.256\" is neither an address nor a host name"),
            ("10.0.0.1:70000", "line 1: \"70000\" is not a port"),
            ("http://a.test/app", "line 1: \"http://a.test/app\" has more than a host and a port"),
            (
                "http://a.test https://b.test",
                "b.test: the servers of a group must all use https, or none of them",
            ),
            ("10.0.0.1\n10.0.0.1:80", "10.0.0.1 would be in the group twice"),
        ] {
            assert_eq!(read(text), expected);
        }
    }
}
