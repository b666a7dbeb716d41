/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Performs a compiled rewrite on an unfragmented packet without IP options or extension headers. This is the
 * counterpart of director/src/rewrite/apply.rs, and a test compares the two.
 *
 * The parameters `is_v6`, `to_v6` and `action` of these functions are constants at each call. Every header is then at a
 * constant offset, which the verifiers of all supported kernels can follow.
 */
#ifndef HOLDFAST_REWRITE_H
#define HOLDFAST_REWRITE_H

#include "headers.h"

enum action {
	TRANSLATE, /* replace the addresses and ports; if the family changes, replace the IP header */
	KEEP,      /* keep the addresses and ports */
	IPIP,      /* push an IP header */
	GRE,       /* push an IP header and a GRE header */
	GUE,       /* push an IP header and a UDP header */
};

#define MAX_FRAGMENTABLE_LEN 1260 /* a packet translated to IPv4 has DF clear up to this length */
#define WINDOW_BIAS 8
#define MAX_OPTION_WORDS 10
#define TUNNEL_TTL 64
#define TTL_DELTA hf_htons(0xfeff)

/* The outcomes of `apply`. */
#define APPLIED 0
#define NO_HEADROOM -1 /* the frame is unchanged */
#define DAMAGED -2     /* the frame must be dropped */

/* Addresses, ports and deltas are in the packet's byte order. director/src/rewrite/mod.rs describes the fields. */
struct rewrite {
	__u32 source[4], destination[4]; /* an IPv4 address is in the last word */
	__u32 ports;
	__u32 ip_delta, l4_delta;
	__u32 flow_label;
	__u32 action, to_v6, from_backend;
	__u32 shift;  /* the length of the PROXY header, or 0 */
	__u32 splice; /* after a SYN cookie, WINDOW_BIAS plus the left shift of windows; otherwise 0 */
	__u32 splice_delta;
	__u32 mss_cut; /* the reduction of the MSS of a SYN-ACK, whose first option is the MSS */
};

static __always_inline int shim_len(__u32 action)
{
	return action == GUE ? 8 : action == GRE ? 4 : 0;
}

/* The number of bytes by which a rewrite lengthens a packet. */
static __always_inline int growth(__u32 action, int is_v6, int to_v6)
{
	if (action == KEEP)
		return 0;
	return IP_LEN(to_v6) + (action == TRANSLATE ? -IP_LEN(is_v6) : shim_len(action));
}

/* Adds to a sequence or acknowledgement number. Returns the checksum delta. */
static __always_inline __u64 add_to_number(__u16 *at, __u32 amount)
{
	__u32 old = WORD32(at), new = hf_htonl(hf_htonl(old) + amount);

	WORD32(at) = new;
	return (__u64)(__u32)~old + new;
}

/*
 * Adds `amount` to the edges of a segment's SACK blocks, and returns the checksum delta. The segment must have passed
 * `has_usual_options`.
 */
static __always_inline __u64 add_to_sack_edges(struct tcp_fields *tcp, void *end, __u32 amount)
{
	__u32 *word = (void *)(tcp + 1), words = (tcp->offset >> 4) - 5;
	__u64 sum = 0, first;

	if (!words || (void *)(word + 1) > end)
		return 0;
	first = *word == hf_htonl(0x0101080a) ? 4 : 1; /* timestamps may precede the option */
#pragma nounroll
	for (__u64 i = 1; i < MAX_OPTION_WORDS; i++) {
		/*
		 * The empty asm stops the compiler from restructuring this loop. The verifier needs to see the constant
		 * loop bound, and the same pointer in the bounds check and in the access.
		 */
		word++;
		asm volatile("" : "+r"(word), "+r"(i));
		if (i >= words || (void *)(word + 1) > end)
			break;
		if (i >= first)
			sum += add_to_number((void *)word, amount);
	}
	return sum;
}

/* Translates the backend's sequence numbers and the window after a SYN cookie. Returns the checksum delta. */
static __always_inline __u64 splice_segment(const struct rewrite *r, struct tcp_fields *tcp, void *end)
{
	__u64 sum = 0;

	if (r->splice != WINDOW_BIAS) {
		__u64 window = (((__u64)hf_htons(tcp->window) << r->splice) + (1 << WINDOW_BIAS) - 1) >> WINDOW_BIAS;

		sum = (__u16)~tcp->window;
		tcp->window = hf_htons(window > 0xffff ? 0xffff : window);
		sum += tcp->window;
	}
	if (r->from_backend)
		return sum + add_to_number(tcp->seq, r->splice_delta);
	return sum + add_to_number(tcp->ack, -r->splice_delta) + add_to_sack_edges(tcp, end, -r->splice_delta);
}

/* Reduces the MSS in a segment's first option. Returns the checksum delta. */
static __always_inline __u64 cut_mss(struct tcp_fields *tcp, void *end, __u32 amount)
{
	__u16 *option = (void *)(tcp + 1);

	return (void *)(option + 2) <= end ? add_to_number(option, -amount) : 0;
}

/* Rewrites the ports, the sequence numbers and the checksum. Returns the new checksum. */
static __always_inline __u16 translate_transport(const struct rewrite *r, void *l4, void *end, __u8 protocol)
{
	struct tcp_fields *tcp = l4;
	struct udp_fields *udp = l4;
	__u16 checksum;

	WORD32(l4) = r->ports;
	if (is_segment(protocol, tcp, end)) {
		__u64 sum = (__u64)(__u16)~tcp->checksum + r->l4_delta;

		if (r->shift)
			sum += r->from_backend ? add_to_number(tcp->ack, -r->shift) : add_to_number(tcp->seq, r->shift);
		if (r->mss_cut)
			sum += cut_mss(tcp, end, r->mss_cut);
		if (r->splice)
			sum += splice_segment(r, tcp, end);
		checksum = ~fold_checksum(sum);
		tcp->checksum = checksum;
		return checksum;
	}
	if (!udp->checksum)
		return 0;
	checksum = adjust_checksum(udp->checksum, r->l4_delta);
	checksum = checksum ? checksum : 0xffff;
	udp->checksum = checksum;
	return checksum;
}

static __always_inline void decrement_ttl(void *ip, const int is_v6, __u16 delta)
{
	struct ipv4_fields *ipv4 = ip;
	struct ipv6_fields *ipv6 = ip;

	if (is_v6) {
		ipv6->hop_limit--;
	} else {
		ipv4->ttl--;
		ipv4->checksum = adjust_checksum(ipv4->checksum, delta);
	}
}

static __always_inline void set_addresses(const struct rewrite *r, void *ip, const int is_v6)
{
	struct ipv4_fields *ipv4 = ip;
	struct ipv6_fields *ipv6 = ip;

	if (is_v6) {
#pragma unroll
		for (int i = 0; i < 4; i++) {
			WORD32(ipv6->source + 2 * i) = r->source[i];
			WORD32(ipv6->destination + 2 * i) = r->destination[i];
		}
	} else {
		WORD32(ipv4->source) = r->source[3];
		WORD32(ipv4->destination) = r->destination[3];
	}
}

/* The UDP checksum of a GUE packet. The inner packet's own checksum determines the sum of its payload. */
static __always_inline __u16 gue_checksum(const struct rewrite *r, void *inner, const int is_v6, __u32 inner_length)
{
	__u64 sum = r->l4_delta + 2 * (__u64)hf_htons(inner_length + 8) + (__u16)~hf_htons(inner_length - IP_LEN(is_v6));
	__u16 checksum;

	if (is_v6)
		sum += (__u64)WORD32(inner) + WORD32(inner + 4);
	checksum = ~fold_checksum(sum);
	return checksum ? checksum : 0xffff;
}

/* Makes room for the headers of a rewrite. At tc, the kernel must also learn how to segment the result. */
static __always_inline int make_room(struct context *ctx, const int added, const int to_v6, const int action)
{
	const __u64 l3 = to_v6 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
	const __u64 l4 = action == GRE ? BPF_F_ADJ_ROOM_ENCAP_L4_GRE : action == GUE ? BPF_F_ADJ_ROOM_ENCAP_L4_UDP : 0;

	if (ctx->hook != AT_TC)
		return bpf_xdp_adjust_head(ctx->xdp, -added);
	if (action == TRANSLATE)
		return bpf_skb_change_proto(ctx->skb, hf_htons(to_v6 ? ETHERTYPE_IPV6 : ETHERTYPE_IPV4), 0);
	return bpf_skb_adjust_room(ctx->skb, added, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO | l3 | l4);
}

/* Gives a packet of `length` bytes a new IP header, in place of its own or in front of it. */
static __always_inline int push_header(struct context *ctx, const struct rewrite *r, void *old, __u32 length,
				       __u8 protocol, const int is_v6, const int to_v6, const int action)
{
	const int added = growth(action, is_v6, to_v6);
	__u8 class = is_v6 ? hf_htonl(WORD32(old)) >> 20 : ((struct ipv4_fields *)old)->tos;
	__u8 ttl = is_v6 ? ((struct ipv6_fields *)old)->hop_limit : ((struct ipv4_fields *)old)->ttl;
	__u16 id = 0, fragment = hf_htons(DONT_FRAGMENT);
	struct link_fields *link;
	void *ip, *next, *end;

	if (make_room(ctx, added, to_v6, action))
		return NO_HEADROOM;
	link = frame_data(ctx);
	end = frame_end(ctx);
	ip = link + 1;
	next = ip + IP_LEN(to_v6);
	if (next + (action == TRANSLATE ? 8 : shim_len(action) + IP_LEN(is_v6)) > end)
		return DAMAGED;
	if (action == TRANSLATE) {
		__u16 checksum = translate_transport(r, next, end, protocol);

		ttl--;
		if (!to_v6 && segment_len(ctx, length) + added <= MAX_FRAGMENTABLE_LEN) {
			/*
			 * At XDP, the transport checksum serves as the IP ID. At tc, use a random ID, because the
			 * checksum may be unfinished. All packets of a flow that have the same length would then get
			 * the same ID.
			 */
			id = ctx->hook == AT_TC ? bpf_get_prandom_u32() : checksum;
			fragment = 0;
		}
	} else {
		void *inner = next + shim_len(action);
		struct udp_fields *udp = next;

		decrement_ttl(inner, is_v6, TTL_DELTA);
		ttl = TUNNEL_TTL;
		protocol = action == GUE ? UDP : action == GRE ? 47 : is_v6 ? 41 : 4;
		if (action != IPIP)
			WORD32(next) = r->ports;
		if (action == GUE) {
			udp->length = hf_htons(length + 8);
			udp->checksum = to_v6 ? gue_checksum(r, inner, is_v6, length) : 0;
		}
	}
	if (to_v6) {
		struct ipv6_fields *ipv6 = ip;

		WORD32(ipv6->first) = hf_htonl(6 << 28 | class << 20 | r->flow_label);
		ipv6->payload_length = hf_htons(length + added - 40);
		ipv6->protocol = protocol;
		ipv6->hop_limit = ttl;
	} else {
		struct ipv4_fields *ipv4 = ip;
		__u16 total = hf_htons(length + added);

		ipv4->version_ihl = 0x45;
		ipv4->tos = class;
		ipv4->length = total;
		ipv4->id = id;
		ipv4->fragment = fragment;
		ipv4->ttl = ttl;
		ipv4->protocol = protocol;
		ipv4->checksum = ~fold_checksum((__u64)r->ip_delta + hf_htons(ttl << 8 | class) + total + id + fragment);
	}
	set_addresses(r, ip, to_v6);
	link->type = hf_htons(to_v6 ? ETHERTYPE_IPV6 : ETHERTYPE_IPV4);
	return APPLIED;
}

#define PUSH(action)                                                               \
	(r->to_v6 ? push_header(ctx, r, ip, length, protocol, is_v6, 1, action) : \
		    push_header(ctx, r, ip, length, protocol, is_v6, 0, action))

/* Rewrites a packet of `length` bytes, except for its MAC addresses. The caller has checked the TTL and the MTU. */
static __always_inline int apply(struct context *ctx, const struct rewrite *r, __u32 length, __u8 protocol,
				 const int is_v6)
{
	void *ip = frame_data(ctx) + LINK_LEN, *l4 = ip + IP_LEN(is_v6), *end = frame_end(ctx);

	if (l4 + 8 > end)
		return DAMAGED;
	if (r->action == TRANSLATE) {
		if (r->to_v6 != is_v6)
			return push_header(ctx, r, ip, length, protocol, is_v6, !is_v6, TRANSLATE);
		translate_transport(r, l4, end, protocol);
		decrement_ttl(ip, is_v6, r->ip_delta);
		set_addresses(r, ip, is_v6);
		return APPLIED;
	}
	if (r->action == KEEP) {
		decrement_ttl(ip, is_v6, TTL_DELTA);
		return APPLIED;
	}
	return r->action == IPIP ? PUSH(IPIP) : r->action == GRE ? PUSH(GRE) : PUSH(GUE);
}

#endif
