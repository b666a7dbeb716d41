/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Reads IP headers at any offset of a packet, including from non-linear packet memory. */
#ifndef HOLDFAST_BACKEND_PACKET_H
#define HOLDFAST_BACKEND_PACKET_H

#include "maps.h"

#define ETHERNET_BYTES 14
#define ETHERTYPE_IPV4 0x0800
#define ETHERTYPE_IPV6 0x86dd
#define PROTOCOL_IPV6_HOP_BY_HOP 0
#define PROTOCOL_IPV6_ROUTING 43
#define PROTOCOL_IPV6_FRAGMENT 44
#define PROTOCOL_IPV6_OPTIONS 60
#define IPV4_MORE_FRAGMENTS 0x2000
#define IPV4_OFFSET 0x1fff
#define IPV6_OFFSET 0xfff8
#define MAX_EXTENSION_HEADERS 6

struct ipv4 {
	__u8 version_length;
	__u8 class;
	__u16 length;
	__u16 id;
	__u16 fragment;
	__u8 ttl;
	__u8 protocol;
	__u16 checksum;
	__u32 source;
	__u32 destination;
};

struct ipv6 {
	__u32 version_class;
	__u16 length;
	__u8 next;
	__u8 hops;
	struct address source;
	struct address destination;
};

/* The parsed fields of an IP header. */
struct ip {
	struct address source;
	struct address destination;
	__u32 bytes; /* header length */
	__u32 fragment; /* not 0 in a fragment; IPv4: the header's flag and offset */
	__u8 protocol;
	__u8 class; /* DSCP and ECN */
	/* Set for an IPv6 header with an IPv4-mapped address. The maps would treat it as the IPv4 address, but
	 * filters at the edge of the network do not. */
	__u8 has_mapped;
};

/* Reads the header at `at`. Returns 0 if there is no header of this IP version. */
static __always_inline int read_ip(struct __sk_buff *skb, __u32 at, int version, struct ip *ip)
{
	if (version == 4) {
		struct ipv4 header;

		if (bpf_skb_load_bytes(skb, at, &header, sizeof(header)) || header.version_length >> 4 != 4 ||
		    (header.version_length & 15) < 5)
			return 0;
		ip->source = mapped(header.source);
		ip->destination = mapped(header.destination);
		ip->bytes = (header.version_length & 15) * 4;
		ip->fragment = header.fragment & hf_htons(IPV4_MORE_FRAGMENTS | IPV4_OFFSET);
		ip->protocol = header.protocol;
		ip->class = header.class;
		ip->has_mapped = 0;
	} else {
		struct ipv6 header;

		if (bpf_skb_load_bytes(skb, at, &header, sizeof(header)) ||
		    (header.version_class & hf_htonl(0xf0000000)) != hf_htonl(0x60000000))
			return 0;
		ip->source = header.source;
		ip->destination = header.destination;
		ip->bytes = sizeof(header);
		ip->fragment = header.next == PROTOCOL_IPV6_FRAGMENT;
		ip->protocol = header.next;
		ip->class = hf_htonl(header.version_class) >> 20;
		ip->has_mapped = is_mapped(&header.source) || is_mapped(&header.destination);
	}
	return 1;
}

/* The offset of the UDP header of the IP packet at `at`. 0: another protocol, or a fragment other than the first. */
static __always_inline __u32 find_udp(struct __sk_buff *skb, __u32 at, int version, const struct ip *ip)
{
	__u8 next = ip->protocol;

	at += ip->bytes;
	if (version == 4)
		return next == PROTOCOL_UDP && !(ip->fragment & hf_htons(IPV4_OFFSET)) ? at : 0;
#pragma unroll
	for (int i = 0; i < MAX_EXTENSION_HEADERS; i++) {
		struct {
			__u8 next;
			__u8 length;
			__u16 offset;
		} header;

		if (next != PROTOCOL_IPV6_HOP_BY_HOP && next != PROTOCOL_IPV6_ROUTING &&
		    next != PROTOCOL_IPV6_FRAGMENT && next != PROTOCOL_IPV6_OPTIONS)
			break;
		if (bpf_skb_load_bytes(skb, at, &header, sizeof(header)) ||
		    (next == PROTOCOL_IPV6_FRAGMENT && (header.offset & hf_htons(IPV6_OFFSET))))
			return 0;
		at += next == PROTOCOL_IPV6_FRAGMENT ? 8 : (header.length + 1) * 8;
		next = header.next;
	}
	return next == PROTOCOL_UDP ? at : 0;
}

/* The IP version of a frame; 0: another protocol. */
static __always_inline int ip_version(const struct __sk_buff *skb)
{
	return skb->protocol == hf_htons(ETHERTYPE_IPV4) ? 4 : skb->protocol == hf_htons(ETHERTYPE_IPV6) ? 6 : 0;
}

#endif
