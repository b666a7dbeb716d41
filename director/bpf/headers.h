/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The packet headers that the fast lane reads and writes, and checksum arithmetic. */
#ifndef HOLDFAST_HEADERS_H
#define HOLDFAST_HEADERS_H

#include "context.h"

#define ETHERTYPE_IPV4 0x0800
#define ETHERTYPE_IPV6 0x86dd
#define TCP 6
#define UDP 17

/* Packets may be unaligned, which costs nothing on the relevant processors. */
#define WORD32(at) (*(__u32 *)(at))

struct link_fields {
	__u16 macs[6];
	__u16 type;
};

struct ipv4_fields { /* without options */
	__u8 version_ihl;
	__u8 tos;
	__u16 length;
	__u16 id;
	__u16 fragment;
	__u8 ttl;
	__u8 protocol;
	__u16 checksum;
	__u16 source[2];
	__u16 destination[2];
};

struct ipv6_fields {
	__u16 first[2]; /* version, traffic class and flow label */
	__u16 payload_length;
	__u8 protocol;
	__u8 hop_limit;
	__u16 source[8];
	__u16 destination[8];
};

struct tcp_fields {
	__u16 ports[2];
	__u16 seq[2];
	__u16 ack[2];
	__u8 offset;
	__u8 flags;
	__u16 window;
	__u16 checksum;
	__u16 urgent;
};

struct udp_fields {
	__u16 ports[2];
	__u16 length;
	__u16 checksum;
};

#define LINK_LEN 14
#define IP_LEN(is_v6) ((is_v6) ? 40 : 20)
#define DONT_FRAGMENT 0x4000

#define FIN 0x01
#define SYN 0x02
#define RST 0x04
#define ACK 0x10
#define URG 0x20

static __always_inline __u16 fold_checksum(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return (sum & 0xffff) + (sum >> 16);
}

static __always_inline __u64 sum_words(const void *at, const int words)
{
	__u64 sum = 0;

#pragma unroll
	for (int i = 0; i < words; i++)
		sum += WORD32(at + 4 * i);
	return sum;
}

/* RFC 1624, equation 3. */
static __always_inline __u16 adjust_checksum(__u16 checksum, __u16 delta)
{
	return ~fold_checksum((__u64)(__u16)~checksum + delta);
}

/* The sum of an IPv4 header's words. */
static __always_inline __u16 header_sum(struct ipv4_fields *ip)
{
	return fold_checksum((__u64)WORD32(ip) + WORD32(&ip->id) + WORD32(&ip->ttl) + WORD32(ip->source) +
			     WORD32(ip->destination));
}

/* Whether a segment has no options, or only timestamps. Its options then hold no sequence numbers to translate. */
static __always_inline int has_only_timestamps(struct tcp_fields *tcp, void *end)
{
	__u8 *options = (void *)(tcp + 1);

	if (tcp->offset >> 4 == 5)
		return 1;
	return tcp->offset >> 4 == 8 && (void *)(options + 4) <= end && WORD32(options) == hf_htonl(0x0101080a);
}

/*
 * Whether a segment has no options other than timestamps and SACK blocks, in their usual layout. A client's segment
 * with other options needs the worker, because it may contain a TOA option that must be removed.
 */
static __always_inline int has_usual_options(struct tcp_fields *tcp, void *end)
{
	__u8 *options = (void *)(tcp + 1);
	__u32 length = (tcp->offset >> 4) * 4 - 20;

	if (!length)
		return 1;
	if ((void *)(options + 4) > end)
		return 0;
	if (WORD32(options) != hf_htonl(0x0101080a))
		return WORD32(options) == hf_htonl(0x01010500 | (length - 2));
	if (length <= 12)
		return length == 12;
	return (void *)(options + 16) <= end && WORD32(options + 12) == hf_htonl(0x01010500 | (length - 14));
}

/* Masks a 16-bit number. The compiler would drop the mask as redundant, but the verifier of Linux 5.10 needs it. */
static __always_inline __u32 sixteen_bits(__u32 number)
{
	asm volatile("%0 &= 0xffff" : "+r"(number));
	return number;
}

/* Whether a packet is a TCP segment. It repeats the header's bounds check for the verifier of Linux 5.10. */
static __always_inline int is_segment(__u8 protocol, struct tcp_fields *tcp, void *end)
{
	asm volatile("" : "+r"(end));
	return protocol == TCP && (void *)(tcp + 1) <= end;
}

#endif
