/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * FIN notices. The fast lane forwards a FIN itself, and reports it in a ring that the worker of the receive queue reads.
 * The worker then updates the session. All of this is mirrored by director/src/fast_lane/fin_notices.rs.
 */
#ifndef HOLDFAST_FIN_NOTICES_H
#define HOLDFAST_FIN_NOTICES_H

#include "flow_table.h"

#define FIN_NOTICES 256 /* per queue */

/* Addresses and ports are in the packet's byte order. IPv4 addresses are mapped to IPv6. */
struct fin_notice {
	__u32 source[4], destination[4];
	__u32 ports;
	__u32 ack;
};

struct fin_ring {
	__u64 written; /* the number of notices so far */
	__u64 unused[7];
	/* Written by the worker. */
	__u64 taken;
	__u64 deadline; /* time (ms) until which notices are accepted; a hung or dead worker stops renewing it */
	__u64 padding[6];
	struct fin_notice notices[FIN_NOTICES];
};

SHARED(fin_rings, MAX_QUEUES, struct fin_ring); /* resized to MAX_QUEUES per card */

/* Reports a FIN to the worker of a queue. Returns 0 if the ring is full or the worker does not read it. */
static __always_inline int report_fin(__u32 queue, __u64 now, void *ip, __u32 ack, const int is_v6)
{
	struct fin_ring *ring = bpf_map_lookup_elem(&fin_rings, &queue);
	struct fin_notice *notice;
	__u64 written, position;

	if (!ring || ONCE(ring->deadline) <= now)
		return 0;
	position = written = ONCE(ring->written);
	if (written - ONCE(ring->taken) >= FIN_NOTICES)
		return 0;
	asm volatile("%0 &= %1" : "+r"(position) : "i"(FIN_NOTICES - 1));
	notice = &ring->notices[position];
#pragma unroll
	for (int i = 0; i < 3; i++) {
		__u32 mapped = i == 2 ? hf_htonl(0xffff) : 0;

		notice->source[i] = is_v6 ? WORD32(ip + 8 + 4 * i) : mapped;
		notice->destination[i] = is_v6 ? WORD32(ip + 24 + 4 * i) : mapped;
	}
	notice->source[3] = WORD32(is_v6 ? ip + 20 : ip + 12);
	notice->destination[3] = WORD32(ip + IP_LEN(is_v6) - 4);
	notice->ports = WORD32(ip + IP_LEN(is_v6));
	notice->ack = ack;
	barrier();
	ONCE(ring->written) = written + 1;
	return 1;
}

#endif
