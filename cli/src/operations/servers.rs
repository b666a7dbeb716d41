//! Parses pasted lists of servers: spreadsheet rows, URLs, host names or comma-separated values.
//!
//! Rows may have further columns if the first row has headings. The headings for name, address, port and weight may be
//! qualified, as in `Private IP`. The console's review names the columns that are ignored. A list is refused if such a
//! column holds an address, or if two columns are addresses.

use std::net::IpAddr;

use csv::{ReaderBuilder, StringRecord, Trim};
use holdfast_schema::config::keys::BACKEND;
use holdfast_schema::config::{GroupSpec, Server, parse_endpoint, parse_port};

const MAX_SERVERS: usize = 1_000;

#[derive(Clone, Copy, PartialEq)]
enum Column {
    Name,
    Address,
    Port,
    Weight,
    Other,
}

/// The delimiter of a row. Spreadsheets copy rows with tabs, and save them with semicolons or commas.
fn delimiter(line: &str) -> u8 {
    b"\t;,".iter().copied().find(|byte| line.as_bytes().contains(byte)).unwrap_or(b' ')
}

fn cells(line: &str, delimiter: u8) -> StringRecord {
    let mut reader = ReaderBuilder::new()
        .has_headers(false)
        .delimiter(delimiter)
        .trim(Trim::All)
        .from_reader(line.as_bytes());
    // Reading one record of a string cannot fail.
    let record = reader.records().flatten().next().unwrap_or_default();
    record.iter().filter(|cell| delimiter != b' ' || !cell.is_empty()).collect()
}

/// The words that may precede a known heading, as in `Private IP`.
const QUALIFIERS: &str = "private internal public external primary local lan server backend service host instance vm node https http tcp udp";

/// The meaning of a heading that has only lower-case letters and digits.
fn column(heading: &str) -> Column {
    match heading {
        "name" | "server" | "backend" | "host" => Column::Name,
        "ip" | "ipv4" | "ipv6" | "url" | "fqdn" => Column::Address,
        "address" | "addr" | "ipaddress" | "ipaddr" | "ipv4address" | "ipv6address" => {
            Column::Address
        }
        "port" => Column::Port,
        "weight" => Column::Weight,
        _ => {
            let rest = QUALIFIERS.split(' ').find_map(|word| heading.strip_prefix(word));
            rest.map_or(Column::Other, column)
        }
    }
}

/// A header row.
struct Headings {
    delimiter: u8,
    texts: StringRecord,
    columns: Vec<Column>,
    /// Whether a column of names serves as the addresses, because no heading announces addresses.
    uses_names: bool,
}

impl Headings {
    fn parse(line: &str) -> Option<Headings> {
        let delimiter = delimiter(line);
        let cells = cells(line, delimiter);
        if cells.iter().any(|cell| cell.contains(['.', ':'])) {
            return None;
        }
        let plain = |cell: &str| cell.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
        let mut columns: Vec<Column> = cells.iter().map(|cell| column(&plain(cell))).collect();
        let uses_names = !columns.contains(&Column::Address);
        if uses_names {
            *columns.iter_mut().rfind(|column| **column == Column::Name)? = Column::Address;
        }
        Some(Headings { delimiter, texts: cells, columns, uses_names })
    }

    /// Parses a row. It is refused if a cell that would be ignored may be the server's address.
    fn row(&self, line: &str) -> Result<Server, String> {
        let record = cells(line, self.delimiter);
        let cells = Vec::from_iter(&record);
        if let Some(cell) = cells.iter().skip(self.columns.len()).find(|cell| !cell.is_empty()) {
            return Err(format!("{cell:?} has no heading"));
        }
        for ((cell, column), heading) in cells.iter().zip(&self.columns).zip(&self.texts) {
            let is_address = |word: &str| {
                word.contains(['.', ':'])
                    && Server::at(word).is_ok()
                    && (self.uses_names || !is_host(word))
            };
            if *column == Column::Other && cell.split([' ', ',', '/']).any(is_address) {
                return Err(format!(
                    "the column {heading:?} holds the address {cell}; name it \"address\", or remove it"
                ));
            }
        }
        row_with_headings(&cells, &self.columns)
    }
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn set(server: &mut Server, column: Column, text: &str) -> Result<(), String> {
    match (column, BACKEND.key("weight")) {
        (Column::Name, _)
            if matches!(text, "backup" | "down" | "disabled") || text.contains('=') =>
        {
            return Err(format!(
                "{text:?} looks like an option; remove it, and edit the backend afterwards"
            ));
        }
        (Column::Name, _) if server.name.is_none() && text.contains(char::is_alphanumeric) => {
            server.name = Some(text.to_owned())
        }
        (Column::Port, _) if server.port.is_none_or(|own| parse_port(text) == Ok(own)) => {
            server.port = Some(parse_port(text)?)
        }
        (Column::Weight, Some(key)) if server.weight.is_none() => {
            server.weight =
                Some(key.number(text).map_err(|cause| format!("the weight: {cause}"))? as u16)
        }
        (Column::Address, _) => {
            return Err(format!("{text:?} is a second address; remove one of the two columns"));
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
    given.into_iter().try_for_each(|(column, cell)| set(&mut server, *column, cell))?;
    Ok(server)
}

/// Parses a row that holds either a list of servers or one named server. The first number after a server is its port,
/// and the second is its weight.
fn row(line: &str) -> Result<Vec<Server>, String> {
    let record = cells(line, delimiter(line));
    let cells = &Vec::from_iter(&record)[..];
    let is_list =
        line.contains([',', ';']) && !cells.iter().any(|cell| !cell.is_empty() && is_number(cell));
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
            Some(server) if is_number(word) => {
                let column = if server.port.is_none() { Column::Port } else { Column::Weight };
                set(server, column, word)?
            }
            Some(server) if address.is_some() && !word.contains(':') => {
                set(server, Column::Name, word)?
            }
            _ => servers.push(Server::at(word)?),
        }
    }
    Ok(servers)
}

/// The lines that have content, without their comments, and with their numbers.
fn lines(text: &str) -> impl Iterator<Item = (&str, usize)> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    lines.map(str::trim_end).zip(1..).filter(|(line, _)| line.contains(char::is_alphanumeric))
}

fn headings(text: &str) -> Option<Headings> {
    Headings::parse(lines(text).next()?.0)
}

/// The headings of the columns that [`add`] ignores.
pub fn ignored_columns(text: &str) -> Vec<String> {
    let Some(headings) = headings(text) else { return Vec::new() };
    let columns = headings.texts.iter().zip(headings.columns);
    let ignored = columns.filter(|(text, column)| *column == Column::Other && !text.is_empty());
    ignored.map(|(text, _)| text.to_owned()).collect()
}

fn parse(text: &str) -> Result<Vec<Server>, String> {
    let mut servers = Vec::new();
    let headings = headings(text);
    for (line, number) in lines(text).skip(usize::from(headings.is_some())) {
        let read = match &headings {
            Some(headings) => headings.row(line).map(|server| vec![server]),
            None => row(line),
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

/// Adds a list of servers to a group. `default_port` also applies to URLs, except that port 80 leaves `https` its own.
pub fn add(group: &mut GroupSpec, text: &str, default_port: Option<u16>) -> Result<(), String> {
    let mut servers = parse(text)?;
    for server in &mut servers {
        server.port = server.port.or(default_port.filter(|port| *port != 80));
    }
    group.add_servers(servers, default_port)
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
            ("a, b\n\"c:81\";", "dns a:80, dns b:80, dns c:81"),
            ("Name,IP,Rack\r\n\"w\",10.0.0.1,\"left; top, 2\"\r\n,,\r\n", "w 10.0.0.1:80 100"),
            (
                "- 10.0.0.1",
                "line 1: \"-\" has no meaning; remove it, or add a first row with headings such as name, address, port",
            ),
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

    #[test]
    fn column_is_read_refused_or_reported() {
        for heading in ["Private IP", "PrivateIpAddress", "IPv4 address", "internal_ip"] {
            let text = format!("Name,{heading},Service port\nweb1,10.0.0.1,8081");
            assert_eq!(read(&text), "web1 10.0.0.1:8081 100");
            assert!(ignored_columns(&text).is_empty());
        }
        for (text, expected) in [
            ("Name,eth0\nweb1,10.0.0.1/24", "the column \"eth0\" holds the address"),
            ("Name,Target\nweb1,web1.test", "the column \"Target\" holds the address"),
            ("IP,Gateway\n10.0.0.1,10.0.0.254", "the column \"Gateway\" holds the address"),
            ("Private IP,Public IP\n10.0.0.1,192.0.2.1", "is a second address"),
            ("Name,IP\nweb1,10.0.0.1,8081", "\"8081\" has no heading"),
        ] {
            assert!(read(text).contains(expected), "{}", read(text));
        }
        let text = "\nIP,Type,SSH port\n10.0.0.1,t3.micro,22";
        assert_eq!(read(text), "10.0.0.1 10.0.0.1:80 100");
        assert_eq!(ignored_columns(text), ["Type", "SSH port"]);
    }

    #[test]
    fn url_without_a_port_gets_the_given_port() {
        let mut group = GroupSpec::new("g");
        add(&mut group, "http://10.0.0.1, http://10.0.0.2:80", Some(8081)).unwrap();
        assert_eq!(Vec::from_iter(group.backends.iter().map(|b| b.address.port())), [8081, 80]);
    }
}
