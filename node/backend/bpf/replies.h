/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Handles replies that backends send directly to clients, bypassing the directors. Datagrams get the VIP of the
 * request as their source, and SYN-ACKs announce an MSS that fits into the tunnel and obeys the listener's `mss`.
 *
 * If one client socket sends to the same UDP port at two of the machine's addresses, replies come from the address that
 * the client used last. The source is set only in the agent's own network namespace, or before Linux 5.14 only in the
 * initial namespace. For containers with published ports, connection tracking sets it instead.
 */
#ifndef HOLDFAST_BACKEND_REPLIES_H
#define HOLDFAST_BACKEND_REPLIES_H

#include "packet.h"

/* A client and the local port that it sent to. If it sends to that port at two addresses, the later address wins. */
struct flow {
	struct address client;
	__u16 client_port; /* network order */
	__u16 port;        /* host order, as sockets have it */
};

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 65536);
	__type(key, struct flow);
	__type(value, struct address);
} asked SEC(".maps");

/* Records the VIP that a datagram is addressed to. A datagram to any other address clears the record. */
static __always_inline void record_request(struct __sk_buff *skb, __u32 at, int version, const struct ip *ip,
					   __u32 destination_role)
{
	struct flow flow = { ip->source };
	__u32 udp = find_udp(skb, at, version, ip);
	__u16 ports[2];

	if (!udp || bpf_skb_load_bytes(skb, udp, ports, sizeof(ports)))
		return;
	flow.client_port = ports[0];
	flow.port = hf_htons(ports[1]);
	if (destination_role & IS_VIP)
		bpf_map_update_elem(&asked, &flow, &ip->destination, 0);
	else
		delete_if_present(&asked, &flow);
}

/*
 * Returns the source address for a reply, if the request was sent to a VIP. Linux fails the send call if the socket's
 * namespace lacks the source address. A VIP that has been removed is therefore not used. Replies from containers are
 * also left alone; connection tracking restores the VIP in them.
 */
static __always_inline struct address *reply_source(struct bpf_sock_addr *ctx, const struct flow *flow)
{
	struct address *vip = bpf_map_lookup_elem(&asked, flow);
	__u32 zero = 0;
	__u64 *cookie;

	if (!vip || !(role(vip) & IS_VIP))
		return 0;
	cookie = bpf_map_lookup_elem(&netns_cookie, &zero);
	if (!cookie || bpf_get_netns_cookie(ctx) != (*cookie ? *cookie : bpf_get_netns_cookie(0)))
		return 0;
	return vip;
}

SEC("cgroup/sendmsg4")
int answer4(struct bpf_sock_addr *ctx)
{
	struct flow flow = {};
	struct address *vip;

	/* The application has chosen the source address itself. */
	if (!ctx->sk || ctx->msg_src_ip4 || ctx->sk->src_ip4)
		return 1;
	flow.client = mapped(ctx->user_ip4);
	flow.client_port = ctx->user_port;
	flow.port = ctx->sk->src_port;
	vip = reply_source(ctx, &flow);
	if (vip) {
		ctx->msg_src_ip4 = vip->words[3];
		count(UDP_ANSWERS);
	}
	return 1;
}

SEC("cgroup/sendmsg6")
int answer6(struct bpf_sock_addr *ctx)
{
	struct flow flow = {};
	struct address *vip;

	if (!ctx->sk || ctx->msg_src_ip6[0] || ctx->msg_src_ip6[1] || ctx->msg_src_ip6[2] || ctx->msg_src_ip6[3] ||
	    ctx->sk->src_ip6[0] || ctx->sk->src_ip6[1] || ctx->sk->src_ip6[2] || ctx->sk->src_ip6[3])
		return 1;
	flow.client.words[0] = ctx->user_ip6[0];
	flow.client.words[1] = ctx->user_ip6[1];
	flow.client.words[2] = ctx->user_ip6[2];
	flow.client.words[3] = ctx->user_ip6[3];
	flow.client_port = ctx->user_port;
	flow.port = ctx->sk->src_port;
	vip = reply_source(ctx, &flow);
	if (vip) {
		ctx->msg_src_ip6[0] = vip->words[0];
		ctx->msg_src_ip6[1] = vip->words[1];
		ctx->msg_src_ip6[2] = vip->words[2];
		ctx->msg_src_ip6[3] = vip->words[3];
		count(UDP_ANSWERS);
	}
	return 1;
}

#define TCP_BYTES 20
#define TCP_CHECKSUM 16
#define TCP_SYN_ACK 0x12
#define OPTION_MSS 2

/* Runs at egress. Linux writes the MSS as the first option of its SYN-ACKs. */
SEC("classifier")
int clamp_mss(struct __sk_buff *skb)
{
	int version = ip_version(skb);
	struct settings *settings = get_settings();
	__u32 tcp, overhead, *limit, max_mss = 0xffff;
	struct listener listener;
	__u8 header[TCP_BYTES + 4];
	__u16 announced, clamped;
	struct ip ip;

	if (!version || !settings || !read_ip(skb, ETHERNET_BYTES, version, &ip) || ip.protocol != PROTOCOL_TCP)
		return TC_ACT_UNSPEC;
	tcp = ETHERNET_BYTES + ip.bytes;
	overhead = (version == 4 ? sizeof(struct ipv4) : sizeof(struct ipv6)) + TCP_BYTES;
	if (bpf_skb_load_bytes(skb, tcp, header, sizeof(header)) || (header[13] & TCP_SYN_ACK) != TCP_SYN_ACK ||
	    header[12] >> 4 < 6 || header[TCP_BYTES] != OPTION_MSS || header[TCP_BYTES + 1] != 4)
		return TC_ACT_UNSPEC;
	if (ip.fragment)
		return TC_ACT_UNSPEC;
	if (!(settings->tunnels & NO_TUNNEL_CLAMP) && settings->mtu > overhead && settings->mtu - overhead < max_mss &&
	    (role(&ip.source) & IS_TUNNELLED))
		max_mss = settings->mtu - overhead;
	listener.vip = ip.source;
	listener.port = header[0] << 8 | header[1];
	limit = bpf_map_lookup_elem(&mss_limits, &listener);
	if (!limit) {
		struct port_block block = { 128 + 16, ip.source, hf_htons(listener.port) };

		limit = bpf_map_lookup_elem(&mss_blocks, &block);
	}
	if (limit && *limit < max_mss)
		max_mss = *limit;
	__builtin_memcpy(&announced, header + TCP_BYTES + 2, 2);
	clamped = hf_htons(max_mss);
	if (hf_htons(announced) <= hf_htons(clamped))
		return TC_ACT_UNSPEC;
	bpf_l4_csum_replace(skb, tcp + TCP_CHECKSUM, announced, clamped, 2);
	bpf_skb_store_bytes(skb, tcp + TCP_BYTES + 2, &clamped, 2, 0);
	count(MSS_CLAMPED);
	return TC_ACT_UNSPEC;
}

#endif
