/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Parses and checks the packets that the fast lane can forward. */
#ifndef HOLDFAST_PACKET_H
#define HOLDFAST_PACKET_H

#include "flow_table.h"
#include "rewrite.h"

/* Limits on the distance of a segment's numbers from the last ones of its direction (director/src/fast_lane). */
#define MAX_SEQ_DISTANCE 0x1000000
#define DIRECT_TOLERANCE 0x100000 /* if the backend's packets bypass the directors */
#define DIRECT_WINDOW 0x800000

/* Whether a frame is long enough for an IP packet of this length. */
static __always_inline int frame_holds(struct context *ctx, __u32 length)
{
	if (ctx->hook == AT_TC)
		return LINK_LEN + length <= FIELD(ctx->skb, len);
#ifdef MULTI_BUFFER
	return LINK_LEN + length <= bpf_xdp_get_buff_len(ctx->xdp);
#else
	return frame_data(ctx) + LINK_LEN + sixteen_bits(length) <= frame_end(ctx);
#endif
}

/* The properties of a packet that the checks need. */
struct packet {
	__u32 length;   /* of the IP packet */
	__u32 seq, ack; /* in the client's numbering */
	__u32 seq_len;  /* the data, and a SYN or a FIN */
	__u32 offer;    /* the MSS and, above it, the window of a SYN-ACK; set by `is_answer` */
	__u32 protocol;
	__u32 flags;
};

#define NEEDS_WORKER 1     /* because of its TTL, TCP flags or IP checksum */
#define UNUSUAL_OPTIONS 2  /* see has_usual_options */
#define SACK_POSSIBLE 4    /* see has_only_timestamps */
#define NO_CHECKSUM 8      /* a datagram without a checksum over the whole IP payload */
#define FRAGMENTABLE 16    /* IPv4 with DF clear */
#define CLOSES 32          /* a FIN */
#define ANSWERS 128        /* a SYN-ACK */

/* Validates the headers of a packet. Returns 0 for packets that never use the fast lane. */
static __always_inline int parse(struct context *ctx, void *ip, void *end, struct packet *p, const int is_v6)
{
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	struct udp_fields *udp = ip + IP_LEN(is_v6);
	struct ipv4_fields *ipv4 = ip;
	struct ipv6_fields *ipv6 = ip;
	__u32 header;

	if (is_v6) {
		p->length = hf_htons(ipv6->payload_length) + 40;
		if (*(__u8 *)ip >> 4 != 6 || p->length > 0xffff)
			return 0;
		p->protocol = ipv6->protocol;
		p->flags = ipv6->hop_limit > 1 ? 0 : NEEDS_WORKER;
	} else {
		if (ipv4->version_ihl != 0x45 || ipv4->fragment & hf_htons(0x3fff))
			return 0;
		p->length = hf_htons(ipv4->length);
		p->protocol = ipv4->protocol;
		p->flags = (~hf_htons(ipv4->fragment) & DONT_FRAGMENT) / (DONT_FRAGMENT / FRAGMENTABLE);
		if (ipv4->ttl <= 1 || header_sum(ipv4) != 0xffff)
			p->flags |= NEEDS_WORKER;
	}
	/* Take the length from the skb for a packet of more than 64 KiB (BIG TCP), whose IP length field is 0. */
	if (SHAPE(ctx, extra) && p->length == (is_v6 ? 40 : 0))
		p->length = FIELD(ctx->skb, len) - LINK_LEN;
	if (!frame_holds(ctx, p->length))
		return 0;
	if (p->protocol == UDP) {
		__u32 datagram = hf_htons(udp->length);

		if (!udp->checksum || datagram + IP_LEN(is_v6) != p->length)
			p->flags |= NO_CHECKSUM;
		return datagram >= 8 && datagram + IP_LEN(is_v6) <= p->length;
	}
	if (!is_segment(p->protocol, tcp, end) || (tcp->flags & (SYN | ACK)) == SYN)
		return 0;
	header = (tcp->offset >> 4) * 4 + IP_LEN(is_v6);
	if (header < IP_LEN(is_v6) + 20 || header > p->length)
		return 0;
	if ((tcp->flags & (RST | ACK | URG)) != ACK)
		p->flags |= NEEDS_WORKER;
	p->flags |= (tcp->flags & FIN) * (CLOSES / FIN) | (tcp->flags & SYN) * (ANSWERS / SYN);
	if (!has_only_timestamps(tcp, end))
		p->flags |= has_usual_options(tcp, end) ? SACK_POSSIBLE : SACK_POSSIBLE | UNUSUAL_OPTIONS;
	p->seq = hf_htonl(WORD32(tcp->seq));
	p->ack = hf_htonl(WORD32(tcp->ack));
	p->seq_len = p->length - header + (tcp->flags & FIN) + (tcp->flags & SYN) / SYN;
	return 1;
}

static __always_inline int is_within(__u32 number, __u32 last, __u32 before, __u32 after)
{
	return number - last + before <= before + after;
}

/* Whether a segment needs no decision of the worker. `last` holds the numbers of the direction's last segment. */
static __always_inline int is_plain_segment(const struct packet *p, const struct rewrite *r, __u64 last)
{
	if (r->action != TRANSLATE)
		return is_within(p->seq, last, DIRECT_TOLERANCE, DIRECT_TOLERANCE) &&
		       is_within(p->ack, last >> 32, DIRECT_TOLERANCE, DIRECT_WINDOW);
	if (r->from_backend ? r->shift && p->flags & SACK_POSSIBLE : p->flags & UNUSUAL_OPTIONS)
		return 0;
	return is_within(p->seq, last, MAX_SEQ_DISTANCE, MAX_SEQ_DISTANCE) &&
	       is_within(p->ack, last >> 32, MAX_SEQ_DISTANCE, MAX_SEQ_DISTANCE);
}

#endif
