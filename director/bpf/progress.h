/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Follows the opening and closing handshakes in the fast lane. The program records each step, an *event*, in the
 * session's progress cell before it forwards the packet. The daemon reads the cell before it uses the session, so the
 * session's state does not depend on when a notice is read. All of this is mirrored by
 * director/src/fast_lane/progress.rs.
 */
#ifndef HOLDFAST_PROGRESS_H
#define HOLDFAST_PROGRESS_H

#include "packet.h"

/* The events of the client. */
#define ESTABLISHED 0x01
#define CLIENT_FIN 0x02
#define NO_DATA 0x40 /* its FIN acknowledges no data; valid only after ANSWERED */
/* The events of the backend. */
#define ANSWERED 0x04      /* the SYN-ACK, or the first reply of a UDP flow */
#define ADDRESS_ACKED 0x08 /* the backend has received the PROXY header or the TOA option */
#define BACKEND_FIN 0x10
#define CLOSED_FIRST 0x20

#define TO_WORKER -1

struct progress {
	/* Written by the daemon, for entries with the flag OPENING. */
	__u32 first;     /* the number of the client's first byte; for ADDRESS_ACKED, the lowest acknowledgement */
	__u16 mss_limit; /* the MSS of the SYN-ACK is limited to this value, and then reduced by `overhead` */
	__u8 overhead;
	__u8 permitted; /* the opening events that need no worker */
	/* Written by the program. */
	__u32 end;      /* the number that follows the SYN-ACK, and later the number that follows the client's FIN */
	__u8 events[2]; /* of the client, and of the backend */
	__u8 reported;  /* used only by the daemon */
	__u8 unused;
};

SHARED(progress_cells, 1, struct progress); /* resized to one per session */

/*
 * Whether a transport checksum covers only the pseudo header. The worker counts and drops such a packet, which shows the
 * operator why a backend on a virtual link fails. At tc, the kernel finishes such checksums.
 */
static __always_inline int is_unfinished(const struct packet *p, void *ip, __u16 checksum, const int is_v6)
{
	__u64 addresses = is_v6 ? sum_words(ip + 8, 8) : sum_words(ip + 12, 2);

	return checksum == fold_checksum(addresses + hf_htons(p->protocol) + hf_htons(p->length - IP_LEN(is_v6)));
}

/* Checks a backend's first packet. For a SYN-ACK, sets the change of its MSS, and the details for its notice. */
static __always_inline int is_answer(struct context *ctx, const struct progress *progress, struct packet *p,
				     struct rewrite *r, const int is_v6)
{
	void *ip = frame_data(ctx) + LINK_LEN, *l4 = ip + IP_LEN(is_v6), *end = frame_end(ctx);
	struct tcp_fields *tcp = l4;
	__u16 *option = (void *)(tcp + 1);
	__u32 mss, limited;

	if (l4 + 8 > end || SHAPE(ctx, extra))
		return 0;
	if (p->protocol == UDP)
		return ctx->hook == AT_TC || !is_unfinished(p, ip, ((struct udp_fields *)l4)->checksum, is_v6);
	if (!(p->flags & ANSWERS) || p->seq_len != 1 || p->ack != progress->first)
		return 0;
	if ((void *)(option + 2) > end || tcp->offset >> 4 == 5 || option[0] != hf_htons(0x0204))
		return 0;
	mss = hf_htons(option[1]);
	limited = mss < progress->mss_limit ? mss : progress->mss_limit;
	if (limited < progress->overhead || (ctx->hook != AT_TC && is_unfinished(p, ip, tcp->checksum, is_v6)))
		return 0;
	r->mss_cut = mss - limited + progress->overhead;
	p->offer = mss | (__u32)hf_htons(tcp->window) << 16;
	return 1;
}

/* Whether a client's segment completes the handshake. Only the receiver of the SYN-ACK knows what to acknowledge. */
static __always_inline int completes_handshake(const struct progress *progress, const struct packet *p,
					       const struct rewrite *r, __u32 seen)
{
	if (p->flags & (CLOSES | ANSWERS | UNUSUAL_OPTIONS) || p->seq != progress->first)
		return 0;
	return r->action != TRANSLATE || (seen & ANSWERED && p->ack == ONCE(progress->end));
}

/* Returns the new events that a packet causes, or TO_WORKER. `last` holds the numbers of the direction's last segment. */
static __always_inline int find_events(struct context *ctx, const struct progress *progress, struct packet *p,
				       struct rewrite *r, __u64 is_opening, __u64 last, const int is_v6)
{
	__u32 seen = ONCE(progress->events[0]) | ONCE(progress->events[1]), events = 0;

	order_accesses();
	if (is_opening && !(seen & (ESTABLISHED | ADDRESS_ACKED))) {
		__u32 awaited = ONCE(progress->permitted) & ~seen;

		order_accesses(); /* `first` must not be older than `permitted` */
		if (!r->from_backend)
			return awaited & ESTABLISHED && completes_handshake(progress, p, r, seen) ? ESTABLISHED : TO_WORKER;
		if (awaited & ANSWERED)
			return is_answer(ctx, progress, p, r, is_v6) ? ANSWERED : TO_WORKER;
		if (!(awaited & ADDRESS_ACKED) || p->ack - progress->first >= MAX_SEQ_DISTANCE)
			return TO_WORKER;
		events = ADDRESS_ACKED;
	}
	if (p->flags & ANSWERS || !is_plain_segment(p, r, last))
		return TO_WORKER;
	if (!r->from_backend) {
		/* After its FIN, the client of a PROXY session may only acknowledge (core/forwarding/proxy_guard.rs). */
		if (r->shift && seen & CLIENT_FIN && (p->seq_len || p->seq != ONCE(progress->end)))
			return TO_WORKER;
		if (!(p->flags & CLOSES) || seen & CLIENT_FIN)
			return 0;
		return p->ack - ONCE(progress->end) <= (seen & BACKEND_FIN) / BACKEND_FIN ? CLIENT_FIN | NO_DATA : CLIENT_FIN;
	}
	if (!(p->flags & CLOSES) || seen & BACKEND_FIN)
		return events;
	if (!(seen & CLIENT_FIN) || (r->shift && (__s32)(p->ack - ONCE(progress->end)) < 0))
		events |= CLOSED_FIRST;
	return events | BACKEND_FIN;
}

/* Records events. The packet's numbers must already be in its flow entry. */
static __always_inline void record_events(struct progress *progress, const struct packet *p, __u64 side, __u32 events)
{
	if (events & (ANSWERED | CLIENT_FIN))
		ONCE(progress->end) = p->seq + p->seq_len;
	order_accesses();
	ONCE(*ELEMENT(progress->events, side)) |= events;
}

#endif
