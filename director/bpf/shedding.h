/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Drops SYNs while a worker is behind, so that its receive ring keeps room for the connections that it has accepted. The
 * program counts the frames itself, because a worker without CPU time could not report its backlog. Mirrored by
 * director/src/fast_lane/intake.rs.
 *
 * Datagrams are not shed here, because the program cannot distinguish a new UDP flow from a flow without an entry.
 */
#ifndef HOLDFAST_SHEDDING_H
#define HOLDFAST_SHEDDING_H

#include "flow_table.h"

/*
 * One in this many frames may always be a SYN. Otherwise a backlog of other packets, such as a flood, would lock out all
 * new clients. A short connection has a third as many packets, so these SYNs cannot sustain a backlog.
 */
#define SYN_SHARE 32
#define SYN_BURST 32 /* the number of SYNs for which an unused share is saved */

/* The state of one socket. Only the processor that serves the socket's queue writes it. */
struct gate {
	__u64 offered;  /* the number of frames that were redirected to the socket */
	__u64 next_syn; /* the value of `offered` at which the share permits another SYN */
	__u64 unused[6];
	__u64 limit; /* written by the worker: the value of `offered` from which it is behind, or 0 before it runs */
	__u64 padding[7];
};

SHARED(gates, CARD_QUEUES + MAX_QUEUES, struct gate);

static __always_inline int is_closed(struct gate *gate)
{
	__u64 offered = ONCE(gate->offered);

	return offered > ONCE(gate->limit) - 1 && offered < ONCE(gate->next_syn);
}

/* Decides whether a SYN may pass, and charges it to the share unless the share is used up. */
static __always_inline int admit_syn(struct gate *gate)
{
	__s64 saved = gate->offered - gate->next_syn;

	if (saved < 0)
		return !is_closed(gate);
	gate->next_syn = gate->offered + SYN_SHARE - (saved < SYN_BURST * SYN_SHARE ? saved : SYN_BURST * SYN_SHARE);
	return 1;
}

#endif
