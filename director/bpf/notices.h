/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The rings in which the fast lane tells the workers which sessions have made progress (progress.h). Each processor
 * has a ring for each worker, so a ring has one writer and one reader. A notice does not wake the worker. All of this is
 * mirrored by director/src/fast_lane/notices.rs.
 */
#ifndef HOLDFAST_NOTICES_H
#define HOLDFAST_NOTICES_H

#include "flow_table.h"

#define NOTICES 2048 /* per ring */

struct notice_ring {
	__u64 written; /* the number of notices so far */
	__u64 unused[7];
	/* Written by the worker. */
	__u64 taken;
	__u64 deadline; /* time (ms) until which notices are accepted; a hung or dead worker stops renewing it */
	__u64 padding[6];
	__u64 notices[NOTICES]; /* the session's slot; above it, the MSS and the window of a SYN-ACK */
};

SHARED(notice_rings, 1, struct notice_ring); /* resized to one per processor and worker */

/* The ring to the worker that would receive the packet. Returns 0 if the ring is full or the worker does not read it. */
static __always_inline struct notice_ring *find_ring(struct context *ctx, __u32 cpu, __u64 now)
{
	__u32 queue = ctx->hook == AT_TC ? SHAPE(ctx, bucket) : FIELD(ctx->xdp, rx_queue_index);
	__u32 index = cpu * setup.workers + queue % setup.workers;
	struct notice_ring *ring = bpf_map_lookup_elem(&notice_rings, &index);

	if (!ring || ONCE(ring->deadline) <= now || ONCE(ring->written) - ONCE(ring->taken) >= NOTICES)
		return 0;
	return ring;
}

static __always_inline void write_notice(struct notice_ring *ring, __u64 notice)
{
	__u64 written = ONCE(ring->written);

	ONCE(*ELEMENT(ring->notices, written)) = notice;
	order_accesses();
	ONCE(ring->written) = written + 1;
}

#endif
