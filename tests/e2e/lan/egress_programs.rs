//! Tests directors whose data interface has other programs at tc egress.

use std::env::consts::ARCH;
use std::net::{Ipv6Addr, SocketAddr};
use std::process::Command;

use aya::Ebpf;
use aya::programs::tc::{self, NlOptions, TcAttach};
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};
use aya::util::KernelVersion;
use holdfast_chaos::DATA_INTERFACE;
use holdfast_test_support::skipped;
use holdfast_tests::prelude::*;

use super::on_switch;

/// Attaches the programs of `translation.bpf.c` in this thread's namespace, until the result is dropped there.
fn translate(attach: fn(TcAttachType) -> TcAttach) -> Result<Ebpf> {
    let folder = temp_dir()?;
    let source = folder.path().join("translation.c");
    let object = source.with_extension("o");
    std::fs::write(&source, include_str!("translation.bpf.c"))?;
    let options = ["-O2", "--target=bpf", &format!("-I/usr/include/{ARCH}-linux-gnu"), "-c"];
    stdout_of(Command::new("clang").args(options).arg(&source).arg("-o").arg(&object))?;
    let mut programs = Ebpf::load_file(object)?;
    let interface = nix::net::if_::if_nametoindex(DATA_INTERFACE)?;
    // The qdisc exists already on a kernel without tcx.
    let _ = tc::qdisc_add_clsact(interface);
    for (name, side) in [("requests", TcAttachType::Ingress), ("replies", TcAttachType::Egress)] {
        let program: &mut SchedClassifier = programs.program_mut(name).context(name)?.try_into()?;
        program.load()?;
        program.attach(interface, attach(side))?;
    }
    Ok(programs)
}

fn is_relaying(director: &Director) -> Result<bool> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", director.daemon))?.flatten();
    let mut names = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("comm")));
    Ok(names.any(|name| name == "hf-relay\n"))
}

fn serve_translated_port(hooks: &str, attach: fn(TcAttachType) -> TcAttach) -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--lan", "--families=both", hooks])?;
    let d1 = &lab.directors[0];
    for port in [9000, 9001] {
        Echo::start(&d1.netns, (Ipv6Addr::UNSPECIFIED, port).into())?;
    }
    lab.add_group("plain", FAST_CHECKS, &[SocketAddr::new(d1.addr, 9001)])?;
    lab.add_listener("plain", lab.front(9001), "")?;
    let plain = [lab.exchange(lab.front(9001))?, Exchange::tcp(&d1.netns, lab.front(9001))?];

    // The director's own checks use the loopback interface, which translates nothing.
    Echo::start(&d1.netns, (Ipv6Addr::UNSPECIFIED, 9100).into())?;
    in_netns(&d1.netns, || {
        let _programs = translate(attach)?;
        // The machine must also resolve the LIPs.
        run_in(&d1.netns, &format!("ip neighbour flush dev {DATA_INTERFACE}"))?;
        for ((name, front, _), address) in lab.families(80).into_iter().zip([d1.addr, d1.addr6]) {
            lab.add_group(name, FAST_CHECKS, &[SocketAddr::new(address, 9100)])?;
            lab.add_listener(name, front, "")?;
            let translated = [lab.exchange(front)?, Exchange::tcp(&d1.netns, front)?];
            wait_for_rounds(translated.iter().chain(&plain), 20)?;
            translated.into_iter().try_for_each(Exchange::finish)?;
        }
        Ok(())
    })?;

    until("the kernel returns the frames again", TIMEOUT, || Ok(!is_relaying(d1)?))?;
    wait_for_rounds(&plain, 20)?;
    plain.into_iter().try_for_each(Exchange::finish)?;
    assert_eq!(d1.metric("holdfast_dropped_packets_total", &["relay_full"])?, 0.0);
    lab.down()
}

/// The translation is attached ahead of the director's programs.
#[test]
fn own_port_is_served_behind_a_tcx_translation() -> Result<()> {
    if KernelVersion::current()? < KernelVersion::new(6, 6, 0) {
        skipped("other programs at tcx, which needs Linux 6.6");
        return Ok(());
    }
    serve_translated_port("--hooks=tc", |attach_type| TcAttach::Tcx {
        attach_type,
        order: LinkOrder::first(),
    })
}

#[test]
fn own_port_is_served_behind_a_classic_translation() -> Result<()> {
    serve_translated_port("--hooks=native", |side| TcAttach::Netlink {
        parent: side.into(),
        options: NlOptions::default(),
    })
}

#[test]
fn hairpin_port_duplicates_no_datagram() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--lan"])?;
    let d1 = &lab.directors[0];
    let front = lab.front(9000);
    lab.add_group("datagrams", FAST_CHECKS, &[lab.echo(0, 9000)?])?;
    lab.add_listener("datagrams", front, "--protocol udp")?;
    on_switch(&lab, "link set d1 type bridge_slave hairpin on")?;
    run_in(&d1.netns, &format!("tc qdisc replace dev {DATA_INTERFACE} clsact"))?;
    run_in(
        &d1.netns,
        &format!("tc filter add dev {DATA_INTERFACE} egress bpf bytecode '1,6 0 0 0'"),
    )?;
    until("the relay runs", TIMEOUT, || is_relaying(d1))?;
    eventually("the listener serves", TIMEOUT, || Exchange::udp(&d1.netns, front))?.finish()?;
    let socket = net::udp(&d1.netns, front, TIMEOUT)?;
    for number in 0..100 {
        socket.send(&[number])?;
        let mut reply = [0];
        net::receive(&socket, &mut reply)?;
        assert_eq!(reply, [number]);
    }
    lab.down()
}
