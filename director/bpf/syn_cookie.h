/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Answers a SYN with a cookie. This is the counterpart of director/src/syn_cookie, and a test compares the two. */
#ifndef HOLDFAST_SYN_COOKIE_H
#define HOLDFAST_SYN_COOKIE_H

#include "siphash.h"
#include "syn_defence.h"

#define MAX_SYN_OPTIONS 12 /* including padding; the worker parses longer lists */
#define MAX_SCALE 14
#define NO_SCALE 15
#define SACK_PERMITTED 0x40
#define WINDOW_SCALE 7
#define REPLY_TTL 64
#define REPLY_TCP_LEN 32
#define PADDING 0x01010101

/* 1 if `mss` is at least `size`. It has no branch, because each branch multiplies the verifier's work. */
static __always_inline __u64 reaches(__u64 mss, const int size)
{
	return (size - 1 - mss) >> 63;
}

/*
 * Packs a SYN's MSS, window scale and SACK permission into seven bits. Parsing stops at the first malformed option.
 * Returns -1 if the SYN has more than MAX_SYN_OPTIONS options.
 */
static __always_inline int pack_options(struct tcp_fields *tcp, void *end, const int is_v6)
{
	/*
	 * The verifier cannot tell that this value is zero. XORing it into the loop's variables hides their values, so
	 * the verifier checks the loop once instead of once for each possible list of options.
	 */
	const __u64 zero = ONCE(WORD32(tcp->seq)) ^ ONCE(WORD32(tcp->seq));
	__u64 at = sizeof(*tcp), limit = (tcp->offset >> 4) * 4, mss = zero, scale = NO_SCALE ^ zero, sack = zero, size;

#pragma nounroll
	for (int i = 0; at < limit; i++) {
		__u8 *option;
		__u64 length;

		at ^= zero;
		asm volatile("%0 &= 63" : "+r"(at));
		option = (void *)tcp + at;
		if (i == MAX_SYN_OPTIONS)
			return -1;
		/*
		 * Stop if fewer than two bytes remain, because a single byte can only be padding or a malformed option.
		 */
		if ((void *)(option + 2) > end || !option[0])
			break;
		if (option[0] == 1) {
			at++;
			continue;
		}
		length = option[1];
		at += length;
		if (length < 2 || at > limit)
			break;
		if (option[0] == 2 && length == 4 && (void *)(option + 4) <= end)
			mss = option[2] << 8 | option[3];
		else if (option[0] == 3 && length == 3 && (void *)(option + 3) <= end)
			scale = option[2] < MAX_SCALE ? option[2] : MAX_SCALE;
		else if (option[0] == 4 && length == 2)
			sack = SACK_PERMITTED;
	}
	size = is_v6 ? reaches(mss, 1340) + reaches(mss, 1420) + reaches(mss, 1440) :
		       reaches(mss, 1200) + reaches(mss, 1380) + reaches(mss, 1460);
	return scale | size << 4 | sack;
}

static __always_inline __u32 compute_cookie(const __u64 *key, void *ip, __u8 low_byte, const int is_v6)
{
	/* Hash the addresses, the ports and the sequence number in place, because they are adjacent in the packet. */
	const __u64 words = is_v6 ? 5 : 2;
	void *message = ip + (is_v6 ? 8 : 12);
	struct siphash hash = sip_start(key);

#pragma unroll
	for (int i = 0; i < words; i++)
		sip_add(&hash, WORD64(message + 8 * i), 2);
	sip_add(&hash, (8 * words + 1) << 56 | low_byte, 2);
	return sip_finish(&hash, 4) << 8 | low_byte;
}

/* Returns the packet's length including Ethernet padding, or 0 if there are too many trailing bytes to be padding. */
static __always_inline __u32 padded_len(struct context *ctx, __u32 length)
{
	if (!frame_holds(ctx, length + 1))
		return length;
#pragma unroll
	for (int padded = 41; padded <= MAX_PADDED_LEN; padded++) {
		if (!frame_holds(ctx, padded + 1))
			return padded;
	}
	return 0;
}

/* Exchanges two adjacent fields, each of which consists of `count` values. */
#define SWAP_FIELDS(type, first, count)                    \
	_Pragma("unroll") for (int i = 0; i < count; i++) { \
		type *field = (void *)(first), old = field[i]; \
		field[i] = field[i + count];                   \
		field[i + count] = old;                        \
	}

/* Turns a SYN into the SYN-ACK in place. The frame must already have been resized to the reply's length. */
static __always_inline void write_reply(struct link_fields *link, __u32 cookie, __u32 offer, const int is_v6)
{
	void *ip = link + 1;
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u32 *options = (void *)(tcp + 1);
	struct ipv4_fields *ipv4 = ip;

	SWAP_FIELDS(__u16, link->macs, 3);
	if (is_v6) {
		WORD32(ip) = hf_htonl(6 << 28);
		WORD32(ip + 4) = hf_htonl(REPLY_TCP_LEN << 16 | TCP << 8 | REPLY_TTL);
		SWAP_FIELDS(__u32, ip + 8, 4);
	} else {
		WORD32(ip) = hf_htonl(0x45 << 24 | (20 + REPLY_TCP_LEN));
		WORD32(&ipv4->id) = hf_htonl(DONT_FRAGMENT);
		WORD32(&ipv4->ttl) = hf_htonl(REPLY_TTL << 24 | TCP << 16);
		SWAP_FIELDS(__u32, ipv4->source, 1);
		ipv4->checksum = ~header_sum(ipv4);
	}
	SWAP_FIELDS(__u16, tcp->ports, 1);
	WORD32(tcp->ack) = hf_htonl(hf_htonl(WORD32(tcp->seq)) + 1);
	WORD32(tcp->seq) = hf_htonl(cookie);
	WORD32(&tcp->offset) = hf_htonl(REPLY_TCP_LEN / 4U << 28 | (SYN | ACK) << 16 | offer >> 16);
	WORD32(&tcp->checksum) = 0;
	options[0] = hf_htonl(0x02040000 | (offer & 0xffff));
	options[1] = cookie & SACK_PERMITTED ? hf_htonl(0x01010402) : PADDING;
	options[2] = (cookie & 15) != NO_SCALE ? hf_htonl(0x01030300 | WINDOW_SCALE) : PADDING;
	barrier(); /* the sum reads the ports through another type */
	tcp->checksum = ~fold_checksum(pseudo_header_sum(ip, REPLY_TCP_LEN, is_v6) + sum_words(tcp, REPLY_TCP_LEN / 4));
}

/* Whether the source has credits from completed handshakes (director/src/core/evidence.rs). */
static __always_inline int is_known_client(const struct syn *syn, void *ip, const int is_v6)
{
	__u64 hash = maglev_hash(syn->plan->hash_key, ip, 0, TCP, is_v6), *cell = note_cell(hash);

	return cell && ONCE(*cell) >> 32 == (__u32)hash;
}

/* Answers a SYN, or returns -1 and leaves the frame unchanged. */
static __always_inline int answer_syn(struct context *ctx, const struct syn *syn, const int is_v6)
{
	void *ip = frame_data(ctx) + LINK_LEN, *end = frame_end(ctx), *link;
	const int reply_len = IP_LEN(is_v6) + REPLY_TCP_LEN;
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u32 cookie, length, offer;
	int options;

	if ((void *)(tcp + 1) > end || is_known_client(syn, ip, is_v6) || has_flow_entry(ip, is_v6))
		return -1;
	options = pack_options(tcp, end, is_v6);
	if (options < 0)
		return -1;
	cookie = compute_cookie(syn->plan->cookie_key, ip, options | syn->plan->key_bit, is_v6);
	offer = syn->listener->offer;
	length = padded_len(ctx, packet_len(ip, is_v6));
	if (!length || !is_plan_unchanged(syn->plan, syn->version) || bpf_xdp_adjust_tail(ctx->xdp, reply_len - length))
		return -1;
	link = frame_data(ctx);
	if (link + LINK_LEN + reply_len > frame_end(ctx))
		return count(DROPPED_UNSENT, XDP_DROP);
	write_reply(link, cookie, offer, is_v6);
	syn->cpu_stats->cookies++;
	syn->cpu_stats->cookie_bytes += LINK_LEN + length;
	return finish_syn(ctx, syn, 0);
}

#endif
