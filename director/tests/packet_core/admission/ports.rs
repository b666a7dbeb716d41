//! Tests listeners with several ports, and backends without a port.

use super::director::*;

/// A director with one backend that has no port.
fn portless(kind: (ForwardingMode, Protocol), ports: Option<&str>) -> Director {
    let mut director = Director::new(kind, &[1], |o| {
        o.ports = ports.map(|text| NumberSet::parse(text, &limits::PORT).unwrap())
    });
    director.set_backend(1, |b| b.address.set_port(0));
    director
}

/// Connects to a port, and returns the port that the backend sees. With `dnat`, also checks that the director expects
/// replies from that port.
fn backend_port(director: &mut Director, port: u16) -> Result<u16, DropReason> {
    director.vip.set_port(port);
    let from = client(port.into(), 2_000);
    director.connect(from)?;
    let SessionRecord { mode, reply, .. } = director.session(from);
    let is_expected =
        director.lab.tables.is_dnat_source(&reply.src, reply.src_port, reply.protocol);
    assert_eq!(is_expected, mode == Dnat, "{reply}");
    Ok(reply.src_port)
}

#[test]
fn range_accepts_exactly_its_ports() {
    for kind in all_kinds() {
        let mut director = portless(kind, Some("80,1000-1010,65535"));
        for port in [80, 1_000, 1_005, 1_010, 65_535] {
            assert_eq!(backend_port(&mut director, port), Ok(port), "{kind:?}");
        }
        for port in [79, 81, 999, 1_011, 65_534] {
            assert_eq!(backend_port(&mut director, port), Err(DropReason::NoListener));
        }
    }
}

#[test]
fn backend_port_has_three_sources() {
    for kind in all_kinds().filter(|(mode, _)| !mode.is_direct()) {
        assert_eq!(backend_port(&mut portless(kind, None), 80), Ok(80));
        let mut director = portless(kind, Some("80-82"));
        director.set_options(|o| o.backend_port = Some(8_000));
        assert_eq!(backend_port(&mut director, 81), Ok(8_000));
        director.set_backend(1, |b| b.address.set_port(9_000));
        assert_eq!(backend_port(&mut director, 82), Ok(9_000));
    }
}

#[test]
fn single_port_takes_precedence_over_range() {
    let mut director = portless((FullNat, Tcp), Some("1-65535"));
    director.add_listener(443, |l| l.options.backend_port = Some(8_443));
    let ports = [1, 442, 443, 444].map(|port| backend_port(&mut director, port).unwrap());
    assert_eq!(ports, [1, 442, 8_443, 444]);
}

#[test]
fn dnat_reply_from_range_is_found_by_other_director() {
    let (mut one, from) = (portless((Dnat, Tcp), Some("1000-1010")), client(1, 2_000));
    let mut other = one.peer();
    one.vip.set_port(1_005);
    one.open(from).unwrap();
    let (verdict, frame) = other.send_asking(&one, &one.reply(from, SYN | ACK));
    assert_eq!((verdict, verified_endpoints(&frame)), (Verdict::Transmit, (one.vip, from)));
}
