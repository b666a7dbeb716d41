//! Defines the reasons for dropping a packet. Every dropped packet is counted under exactly one reason.
#![forbid(unsafe_code)]

use crate::wire::WireError;

holdfast_schema::labels! {
    /// The cause of a drop.
    #[repr(u8)]
    pub enum DropReason {
        EthernetMalformed "ethernet_malformed" "The frame is shorter than an Ethernet header.";
        Vlan "vlan" "The frame has a VLAN tag, which this version does not forward.";
        EtherType "ether_type" "The frame carries neither IPv4 nor IPv6.";
        Ipv6 "ipv6"
            "The IPv6 header is inconsistent with the packet, or has unsupported extension headers (a routing header \
             with segments left, or more than 200 bytes).";
        Ipv4Malformed "ipv4_malformed" "The IPv4 version, header length or total length is invalid for the frame.";
        Ipv4Checksum "ipv4_checksum" "The IPv4 header checksum is wrong.";
        Fragment "fragment" "The packet is a fragment, and its protocol is neither TCP nor UDP.";
        FragmentTiny "fragment_tiny"
            "The first fragment does not contain the whole TCP or UDP header, or a later fragment would overwrite \
             that header.";
        FragmentAlone "fragment_alone"
            "The packet's first fragment, which carries the ports, did not arrive in time or was dropped.";
        FragmentRoomFull "fragment_room_full" "The limit on fragments that wait for their first fragment was reached.";
        FragmentBudget "fragment_budget"
            "The packet's first fragment has not passed this director, and the query budget for fragments is used up.";
        FragmentGrows "fragment_grows"
            "The fragment cannot be edited. Either it would have to carry the client's address (TOA, PROXY header), \
             or it needs translation between IPv4 and IPv6 but has no UDP checksum or is a first fragment with \
             options.";
        ProxyHeader "proxy_header"
            "The segment of a PROXY protocol connection could have let the client write the header: it repeats the \
             handshake, carries data after the end of the connection, or cannot be replaced by a probe.";
        DirectReply "direct_reply"
            "A backend's reply reached a director, although the listener uses direct server return.";
        IpProtocol "ip_protocol" "The packet is neither TCP, UDP nor ICMP.";
        TcpMalformed "tcp_malformed"
            "The TCP header is truncated or invalid, or options that the director has to inspect are malformed.";
        TcpFlags "tcp_flags" "A TCP segment has an invalid combination of flags.";
        TransportChecksum "transport_checksum"
            "The first packet of a client or a backend has a wrong checksum. With native XDP, its sender may rely on \
             checksum offload.";
        UdpMalformed "udp_malformed" "The UDP header is truncated, or its length field is invalid.";
        IcmpMalformed "icmp_malformed" "The ICMP message is shorter than its header.";
        IcmpChecksum "icmp_checksum" "The checksum of an ICMP error is wrong.";
        IcmpType "icmp_type" "ICMP messages of this type are neither forwarded nor answered.";
        EchoUnserved "echo_unserved" "An echo request was sent to a LIP, or to a VIP without an eligible backend.";
        QuoteMalformed "quote_malformed" "The packet quoted by an ICMP error is damaged or too short.";
        QuoteProtocol "quote_protocol" "The packet quoted by an ICMP error is neither TCP nor UDP.";
        QuoteFragment "quote_fragment" "The packet quoted by an ICMP error is a fragment without ports.";
        QuoteMismatch "quote_mismatch"
            "The source of the packet quoted by an ICMP error differs from the error's destination.";
        NotOurs "not_ours" "The destination is neither a VIP nor a LIP.";
        BadSource "bad_source" "The source is not a valid client address: it is a VIP, a LIP, or not unicast.";
        ClientDenied "client_denied"
            "The listener's `allow` and `deny` lists deny the client, and the XDP program did not drop the packet.";
        NoListener "no_listener" "No listener has this VIP, port and protocol.";
        NoBackend "no_backend" "The listener has no backend that accepts new sessions.";
        BackendLimit "backend_limit" "Every backend that could take the new session has reached its `max-connections`.";
        NoLease "no_lease" "The group has `single-active`, and the other directors have not confirmed its active backend.";
        SessionEnded "session_ended" "The session's backend is no longer the active one, or its drain deadline has passed.";
        ConnectionLimit "connection_limit" "The listener has reached its `max-connections`.";
        ClientConnectionLimit "client_connection_limit"
            "The client has reached the listener's `max-connections-per-client`.";
        RateLimit "rate_limit" "The listener has reached its `max-new-connections`.";
        ClientRateLimit "client_rate_limit" "The client has reached the listener's `max-new-connections-per-client`.";
        NoLip "no_lip" "This director owns no LIP from which to open a session.";
        PortsUnknown "ports_unknown" "The director has not caught up with the store since its start, and knows no local port to be free.";
        NoFreePort "no_free_port" "No local port was free for a new session.";
        SessionTableFull "session_table_full" "The session table is full.";
        HalfOpenFull "half_open_full" "The limit on half-open sessions was reached.";
        Overload "overload" "An overloaded worker dropped the first datagram or SYN-ACK of a flooded listener's flow.";
        CommitQueueFull "commit_queue_full" "Too many packets of new sessions wait for a second copy.";
        CommitTimeout "commit_timeout" "No director acknowledged the packet's new session, and the traffic has probably moved to other directors.";
        SynToLip "syn_to_lip" "The packet tried to open a connection to a LIP.";
        UnsupportedMode "unsupported_mode" "The session has a forwarding mode that this version does not support.";
        TtlExpired "ttl_expired" "The time to live has expired, and no ICMP error may be sent about the packet.";
        TooBig "too_big" "The packet exceeds the next hop's MTU, and no ICMP error may be sent about it.";
        NoRoute "no_route" "There is no next hop, or it is not resolved.";
        AskBudget "ask_budget" "The packet's session is unknown, and this director's query budget, or the share for futile queries, is used up.";
        AskBudgetPrefix "ask_budget_prefix"
            "The packet's session is unknown, and the query budget of its source prefix is used up.";
        WaitingRoomFull "waiting_room_full" "The packet's session is unknown, and the waiting room is full.";
        WaitingFlowFull "waiting_flow_full"
            "Earlier packets of the flow wait for a query or at a connection limit, and no more of them may wait.";
        ParkTooLarge "park_too_large"
            "The packet's session is unknown, and the packet is too large for the waiting room.";
        MissTimeout "miss_timeout"
            "The query for the packet's session timed out before any director returned or denied the session.";
        MissUnknown "miss_unknown" "The query for the packet's session was inconclusive.";
        OtherBackend "other_backend"
            "The client's SYN reached two directors, its segment may belong to the other director's session and \
             backend, and that session was not found in time. Also counts a backend's reset of a connection whose \
             handshake no director saw complete, or whose sequence number belongs to another connection, a \
             client's segment that cannot belong to its open session, and a SYN-ACK for a new connection on the local port of a replaced or busy session.";
        SessionDenied "session_denied"
            "The packet's session was authoritatively denied, and its listener drops such packets.";
        DeniedOnce "denied_once"
            "The packet's session was denied for the first time, so its registration may still be in flight. The \
             sender is reset if its retransmission is denied too.";
        ReplyDenied "reply_denied" "The session of a backend's packet was authoritatively denied.";
        RequestEnded "request_ended"
            "A reply is late or does not repeat its UDP request's identifier, or an ICMP error is about such a request or \
             its reply.";
        IcmpNoRoute "icmp_no_route" "A router has reported that it has no route for a SYN; the client repeats the SYN.";
        IcmpDenied "icmp_denied" "The session that an ICMP error refers to was authoritatively denied.";
        ReachAnswer "reach_answer"
            "A backend answered a UDP health check sent over the client path, refused a TCP check, or replied to a port \
             from which no check was sent.";
        EndAtRest "end_at_rest"
            "Always 0, because an idle endpoint's reply to a probe is forwarded.";
        CookieHandshake "cookie_handshake"
            "The session began with a SYN cookie, and its backend has not answered, or the packet repeats its SYN.";
        Contended "contended" "A lock of the session table was held for longer than a packet may wait.";
        Internal "internal" "An invariant of the packet core was violated (this is a bug; please report it).";
        TxRingFull "tx_ring_full" "The transmit ring was full.";
        NoFreeChunk "no_free_chunk" "No packet memory was free for a packet that left the waiting room.";
        BadLength "bad_length"
            "The packet to be sent was empty or too long for the packet memory (this is a bug; please report it).";
        Stale "stale" "The packet waited in a ring or for an answer while this director was stalled.";
    }
}

impl DropReason {
    /// The number of reasons.
    pub const COUNT: usize = Self::ALL.len();

    /// The reason as an index, below [`DropReason::COUNT`].
    #[inline]
    pub const fn index(self) -> usize {
        self as usize
    }
}

impl From<WireError> for DropReason {
    fn from(error: WireError) -> DropReason {
        match error {
            WireError::EthernetShort => DropReason::EthernetMalformed,
            WireError::Ipv4Short
            | WireError::Ipv4Version
            | WireError::Ipv4HeaderLength
            | WireError::Ipv4TotalLength => DropReason::Ipv4Malformed,
            WireError::Ipv4Checksum => DropReason::Ipv4Checksum,
            WireError::Ipv6Malformed | WireError::Ipv6Extension => DropReason::Ipv6,
            WireError::TcpShort | WireError::TcpDataOffset | WireError::TcpOption => {
                DropReason::TcpMalformed
            }
            WireError::UdpShort | WireError::UdpLength => DropReason::UdpMalformed,
            WireError::IcmpShort => DropReason::IcmpMalformed,
            WireError::IcmpChecksum => DropReason::IcmpChecksum,
            WireError::QuoteMalformed => DropReason::QuoteMalformed,
            WireError::QuoteProtocol => DropReason::QuoteProtocol,
            WireError::QuoteFragment => DropReason::QuoteFragment,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn labels_are_unique_and_snake_case() {
        let labels: BTreeSet<_> = DropReason::ALL.iter().map(|r| r.label()).collect();
        assert_eq!(labels.len(), DropReason::COUNT);
        for (index, reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(reason.index(), index);
            let label = reason.label();
            assert!(
                label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
            );
            assert!(reason.help().ends_with('.') || reason.help().ends_with(')'), "{label}");
        }
    }
}
