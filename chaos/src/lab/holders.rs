//! Finds out which machines answer ARP requests and neighbour solicitations for an address. The requests come from the
//! bridge and from an unused address, so they change no machine's neighbour entry for the address in question.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{MsgFlags, recv, send};

use crate::command::run_in;
use crate::lab::Plan;
use crate::lab::bridge::BRIDGE;
use crate::lab::plan::Machine;
use crate::packet_socket::packet_socket;

/// The machines that answered for each address. A MAC address stands for a machine that the lab does not know.
pub type Holders = BTreeMap<IpAddr, BTreeSet<String>>;

type Mac = [u8; 6];

const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 2);
const SOURCE6: Ipv6Addr = Ipv6Addr::new(0xfd00, 64, 0, 0, 0, 0, 0, 2);
/// How long answers are collected.
const WINDOW: Duration = Duration::from_millis(300);

/// Queries the lab's LAN for the holders of `addresses`.
pub async fn query(plan: &Plan, addresses: &[IpAddr]) -> Result<Holders> {
    let exe = std::env::current_exe()?.display().to_string();
    let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    let mut argv = vec![exe.as_str(), "solicit"];
    argv.extend(addresses.iter().map(String::as_str));
    Ok(serde_json::from_str(&run_in(&plan.switch(), &argv).await?)?)
}

/// Runs in the bridge's namespace. Sends one request for each address and collects the answers.
pub fn solicit(addresses: &[IpAddr]) -> Result<Holders> {
    let (raw, mac) = packet_socket(BRIDGE)?;
    for address in addresses {
        send(raw.as_raw_fd(), &request(mac, *address), MsgFlags::empty())?;
    }
    let mut holders: Holders =
        addresses.iter().map(|address| (*address, BTreeSet::new())).collect();
    let (began, mut frame) = (Instant::now(), [0; 128]);
    while began.elapsed() < WINDOW {
        poll(&mut [PollFd::new(raw.as_fd(), PollFlags::POLLIN)], 20u8)?;
        while let Ok(length) = recv(raw.as_raw_fd(), &mut frame, MsgFlags::MSG_DONTWAIT) {
            if let Some((address, from)) = parse_answer(&frame[..length], mac)
                && let Some(machines) = holders.get_mut(&address)
            {
                let from = from.map(|byte| format!("{byte:02x}")).join(":");
                machines.insert(Machine::with_mac(&from).map_or(from, Machine::name));
            }
        }
    }
    Ok(holders)
}

/// Builds the frame of an ARP request or a neighbour solicitation.
fn request(mac: Mac, address: IpAddr) -> Vec<u8> {
    let target = match address {
        IpAddr::V4(target) => {
            let header = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
            return [
                &[0xff; 6][..],
                &mac,
                &header,
                &mac,
                &SOURCE.octets(),
                &[0; 6],
                &target.octets(),
            ]
            .concat();
        }
        IpAddr::V6(target) => target.octets(),
    };
    let mut group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).octets();
    group[13..].copy_from_slice(&target[13..]);
    let mut message = [&[135, 0, 0, 0, 0, 0, 0, 0][..], &target, &[1, 1], &mac].concat();
    let covered = [&SOURCE6.octets()[..], &group, &[0, 32, 0, 58], &message].concat();
    let mut sum: u32 =
        covered.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    message[2..4].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 32, 58, 255];
    [&[0x33, 0x33][..], &group[12..], &mac, &header, &SOURCE6.octets(), &group, &message].concat()
}

/// Returns the address and the sender of an ARP reply or neighbour advertisement that was sent to `mac`.
fn parse_answer(frame: &[u8], mac: Mac) -> Option<(IpAddr, Mac)> {
    let address = match frame.get(12..14).filter(|_| frame.starts_with(&mac))? {
        [0x08, 0x06] if *frame.get(21)? == 2 => {
            <[u8; 4]>::try_from(frame.get(28..32)?).ok()?.into()
        }
        [0x86, 0xdd] if (*frame.get(20)?, *frame.get(54)?) == (58, 136) => {
            <[u8; 16]>::try_from(frame.get(62..78)?).ok()?.into()
        }
        _ => return None,
    };
    Some((address, frame[6..12].try_into().ok()?))
}
