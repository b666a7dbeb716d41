//! Tests which frames the programs drop while a worker is behind.

use super::super::attach::BEHIND_PAIR;
use super::*;

#[test]
fn backlog_sheds_only_syns_beyond_their_share() {
    if !privileged() {
        return;
    }
    for (socket, is_v6) in [(0, false), (0, true), (CARD_QUEUES, false), (CARD_QUEUES, true)] {
        let mut steering = Steering::for_test(16, 4_096);
        let _socket = steering.add_idle_socket();
        steering.set_addresses([address(VIP, is_v6).into()], []).unwrap();
        let names: &[&str] = if socket == 0 { &[AT_XDP] } else { &[AT_TC, BEHIND_PAIR] };
        let programs = Vec::from_iter(names.iter().map(|name| steering.program_fd(name)));
        let passes = |is_syn: bool| {
            let (tcp, mut frame) = (packet(CLIENT, VIP, is_v6).tcp(40_000, 80, 1, 512), Vec::new());
            let tcp = if is_syn { tcp.syn() } else { tcp.ack(1) };
            tcp.write(&mut frame, &[]).unwrap();
            programs.iter().all(|program| {
                let result = try_run(program.as_fd(), &frame, frame.len(), 1).unwrap();
                frame = result.frame;
                [XDP_REDIRECT, TC_ACT_REDIRECT].contains(&result.verdict)
            })
        };
        let passed = |is_syn, frames| (0..frames).filter(|_| passes(is_syn)).count();
        let fast_lane = steering.fast_lane();
        fast_lane.shed_from(socket, 100);
        assert_eq!(passed(true, 150), 100);
        assert_eq!(steering.counters().unwrap().dropped_overload, 50);
        assert_eq!((passed(false, 320), passed(true, 150)), (320, 10));
        assert_eq!((passed(false, 3_200), passed(true, 150)), (3_200, 34));
        fast_lane.shed_from(socket, fast_lane.offered(socket) + 100);
        assert_eq!(passed(true, 100), 100);
    }
}
