/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Measures the fast lane's time per packet. Each run builds a packet of a random session and direction.
 * `made` does only that, and `forwarded` also forwards it, so the difference is the cost of the fast lane.
 */
#include "fast_lane.h"

char license_text[] SEC("license") = "Dual BSD/GPL";

/* The number of sessions in the fast lane. Set before the program is loaded. */
const volatile __u32 sessions = 1;

static __u64 random = 0x1234567;

/* Builds a packet whose key matches `packet_key` in director/src/fast_lane/tests/speed.rs. */
static __always_inline int build_packet(struct xdp_md *ctx)
{
	struct frame_headers *f = (void *)(long)ctx->data;
	__u32 n, side;

	if ((void *)(f + 1) > (void *)(long)ctx->data_end)
		return 0;
	random ^= random << 13;
	random ^= random >> 7;
	random ^= random << 17;
	n = ((random & 0xffffffff) * sessions) >> 32;
	side = random >> 63;
	WORD32(f->source) = hf_htonl((side ? 0x0b000000 : 0x0a000000) + (n >> 14));
	WORD32(f->destination) = hf_htonl(side ? 0xc6336401 : 0xcb00710a);
	f->ports[0] = hf_htons(1024 + (n & 0x3fff));
	f->ports[1] = hf_htons(443);
	f->ttl = 64;
	f->checksum = 0;
	f->checksum = ~fold_checksum((__u64)*(__u32 *)&f->version_ihl + WORD32(&f->id) + WORD32(&f->ttl) +
				     WORD32(f->source) + WORD32(f->destination));
	return 1;
}

SEC("xdp")
int made(struct xdp_md *ctx)
{
	return build_packet(ctx) ? XDP_TX : XDP_ABORTED;
}

SEC("xdp")
int forwarded(struct xdp_md *ctx)
{
	struct pass_info pass = {};

	return build_packet(ctx) ? fast_lane(ctx, &pass) : XDP_ABORTED;
}
