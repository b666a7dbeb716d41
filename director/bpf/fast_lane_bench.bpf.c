/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Measures the fast lane's time per packet. Each run builds a packet of a random session and direction.
 * `made` does only that, and `forwarded` also forwards it, so the difference is the cost of the fast lane.
 */
#include "fast_lane.h"
#include "shedding.h" /* defines a map that `Memory::allocate` requires */

char license_text[] SEC("license") = "Dual BSD/GPL";

/* The number of sessions in the fast lane. Set before the program is loaded. */
const volatile __u32 sessions = 1;

/* The number of bytes that the rewrite adds to a packet. If nonzero, only client packets are generated. */
const volatile __u32 pushed = 0;

static __u64 random = 0x1234567;

/* Builds a packet whose key matches `packet_key` in director/src/fast_lane/tests/speed.rs. */
static __always_inline int build_packet(struct context *ctx)
{
	struct link_fields *link = frame_data(ctx);
	struct ipv4_fields *ip = (void *)(link + 1);
	struct tcp_fields *tcp = (void *)(ip + 1);
	__u32 n, side;

	if ((void *)(tcp + 1) > frame_end(ctx))
		return 0;
	random ^= random << 13;
	random ^= random >> 7;
	random ^= random << 17;
	n = ((random & 0xffffffff) * sessions) >> 32;
	side = pushed ? 0 : random >> 63;
	link->type = hf_htons(ETHERTYPE_IPV4);
	WORD32(ip->source) = hf_htonl((side ? 0x0b000000 : 0x0a000000) + (n >> 14));
	WORD32(ip->destination) = hf_htonl(side ? 0xc6336401 : 0xcb00710a);
	tcp->ports[0] = hf_htons(1024 + (n & 0x3fff));
	tcp->ports[1] = hf_htons(443);
	WORD32(tcp->seq) = hf_htonl(7);
	WORD32(tcp->ack) = hf_htonl(9);
	tcp->window = hf_htons(512);
	ip->ttl = 64;
	ip->checksum = 0;
	ip->checksum = ~header_sum(ip);
	return 1;
}

/* All runs share one buffer, so `forwarded` removes the pushed header again. `made` pays for the same call. */
SEC("xdp")
int made(struct xdp_md *xdp)
{
	struct context *ctx = &(struct context){ AT_XDP, .xdp = xdp };

	if (!build_packet(ctx))
		return XDP_ABORTED;
	if (pushed)
		bpf_xdp_adjust_head(xdp, 0);
	return XDP_TX;
}

SEC("xdp")
int forwarded(struct xdp_md *xdp)
{
	struct context *ctx = &(struct context){ AT_XDP, .xdp = xdp };
	struct pass_info pass = {};

	if (!build_packet(ctx) || !find_port(ctx) || fast_lane(ctx, &pass) != XDP_TX)
		return XDP_ABORTED;
	if (pushed)
		bpf_xdp_adjust_head(xdp, pushed);
	return XDP_TX;
}
