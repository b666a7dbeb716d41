/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Decapsulates packets for VIPs from the directors' tunnels: IP in IP (RFC 2003, 2473), GRE (RFC 2784, 2890) and
 * GUE (draft-ietf-intarea-gue, variants 0 and 1).
 *
 * A director's packet is recognised by its source address, and the inner packet must be addressed to a VIP. Without
 * these checks, an attacker could use this machine to forge source addresses.
 */
#ifndef HOLDFAST_BACKEND_TUNNELS_H
#define HOLDFAST_BACKEND_TUNNELS_H

#include "replies.h"

#define GUE_PORT 6080
#define GRE_CHECKSUM 0x8000
#define GRE_KEY 0x2000
#define GRE_SEQUENCE 0x1000
#define ECN_MASK 3
#define ECN_CONGESTED 3

struct tunnel {
	__u32 kind;  /* TUNNEL_IPIP, TUNNEL_GRE, TUNNEL_GUE; 0: none */
	__u32 bytes; /* from the outer IP header to the inner one */
	int version; /* of the inner header; 0: unreadable */
};

static __always_inline int version_of(__u32 protocol)
{
	return protocol == PROTOCOL_IPIP ? 4 : protocol == PROTOCOL_IPV6 ? 6 : 0;
}

static __always_inline void read_gre(struct __sk_buff *skb, __u32 at, struct tunnel *tunnel)
{
	__u16 gre[2], flags;

	if (bpf_skb_load_bytes(skb, at, gre, sizeof(gre)))
		return;
	flags = hf_htons(gre[0]);
	if (flags & ~(GRE_CHECKSUM | GRE_KEY | GRE_SEQUENCE)) /* routing, or another version */
		return;
	tunnel->version = gre[1] == hf_htons(ETHERTYPE_IPV4) ? 4 : gre[1] == hf_htons(ETHERTYPE_IPV6) ? 6 : 0;
	tunnel->bytes += 4 + (flags & GRE_CHECKSUM ? 4 : 0) + (flags & GRE_KEY ? 4 : 0) +
			 (flags & GRE_SEQUENCE ? 4 : 0);
}

static __always_inline void read_gue(struct __sk_buff *skb, __u32 at, struct tunnel *tunnel)
{
	__u8 gue[2];

	tunnel->bytes += 8;
	if (bpf_skb_load_bytes(skb, at + 8, gue, sizeof(gue)))
		return;
	if (gue[0] >> 6 == 1) { /* variant 1 is the IP packet itself: 01 begins both versions' headers */
		tunnel->version = gue[0] >> 4;
	} else if (gue[0] >> 5 == 0) { /* variant 0, not a control message; its length excludes the first word */
		tunnel->version = version_of(gue[1]);
		tunnel->bytes += 4 + (gue[0] & 0x1f) * 4;
	}
}

static __always_inline struct tunnel read_tunnel(struct __sk_buff *skb, const struct ip *outer)
{
	struct tunnel tunnel = { 0, outer->bytes, 0 };
	__u32 at = ETHERNET_BYTES + outer->bytes;
	__u16 port;

	if (outer->protocol == PROTOCOL_IPIP || outer->protocol == PROTOCOL_IPV6) {
		tunnel.kind = TUNNEL_IPIP;
		tunnel.version = version_of(outer->protocol);
	} else if (outer->protocol == PROTOCOL_GRE) {
		tunnel.kind = TUNNEL_GRE;
		read_gre(skb, at, &tunnel);
	} else if (outer->protocol == PROTOCOL_UDP && !outer->fragment &&
		   !bpf_skb_load_bytes(skb, at + 2, &port, 2) && port == hf_htons(GUE_PORT)) {
		tunnel.kind = TUNNEL_GUE;
		read_gue(skb, at, &tunnel);
	}
	return tunnel;
}

/* Copies a congestion mark to the inner header (RFC 6040, section 4.2). Returns 0 if the sender is not ECN-capable. */
static __always_inline int propagate_congestion(struct __sk_buff *skb, __u32 at, int version, __u8 class)
{
	__u8 congested = class | ECN_CONGESTED;

	if ((class & ECN_MASK) == ECN_CONGESTED)
		return 1;
	if (!(class & ECN_MASK))
		return 0;
	if (version == 4) {
		bpf_l3_csum_replace(skb, at + 10, hf_htons(class), hf_htons(congested), 2);
		bpf_skb_store_bytes(skb, at + 1, &congested, 1, 0);
	} else {
		__u8 byte; /* the low nibble of the traffic class is the high nibble of the second byte */

		if (bpf_skb_load_bytes(skb, at + 1, &byte, 1))
			return 0;
		byte |= ECN_CONGESTED << 4;
		bpf_skb_store_bytes(skb, at + 1, &byte, 1, BPF_F_RECOMPUTE_CSUM);
	}
	return 1;
}

static __always_inline int drop(__u32 reason)
{
	count(reason);
	return TC_ACT_SHOT;
}

static __always_inline int pass_to_kernel(__u32 reason)
{
	count(reason);
	return TC_ACT_UNSPEC;
}

/* Runs at ingress, after GRO. */
SEC("classifier")
int receive(struct __sk_buff *skb)
{
	int version = ip_version(skb);
	struct settings *settings = get_settings();
	struct tunnel tunnel;
	struct ip outer, inner;
	__u32 at, vip_role;

	/* Ignore frames for other machines, which a promiscuous interface also receives. */
	if (!version || !settings || skb->pkt_type || !read_ip(skb, ETHERNET_BYTES, version, &outer))
		return TC_ACT_UNSPEC;
	tunnel = read_tunnel(skb, &outer);
	if (outer.has_mapped)
		return tunnel.kind ? pass_to_kernel(TUNNEL_NOT_DIRECTOR) : TC_ACT_UNSPEC;
	if (!tunnel.kind || (!is_lip(&outer.source) && !(role(&outer.source) & IS_DIRECTOR))) {
		vip_role = role(&outer.destination);
		if (vip_role & IS_RETIRING)
			mark_in_use(&outer.destination, IS_VIP);
		record_request(skb, ETHERNET_BYTES, version, &outer, vip_role);
		return tunnel.kind ? pass_to_kernel(TUNNEL_NOT_DIRECTOR) : TC_ACT_UNSPEC;
	}
	if (!(settings->tunnels & 1 << tunnel.kind))
		return pass_to_kernel(TUNNEL_NOT_ACCEPTED);
	if (outer.fragment)
		return pass_to_kernel(TUNNEL_FRAGMENT);
	at = ETHERNET_BYTES + tunnel.bytes;
	if (!tunnel.version || !read_ip(skb, at, tunnel.version, &inner) || inner.has_mapped)
		return drop(TUNNEL_MALFORMED);
	vip_role = role(&inner.destination);
	if (!(vip_role & IS_TUNNELLED))
		return drop(TUNNEL_NOT_VIP);
	if (vip_role & IS_RETIRING) {
		mark_in_use(&inner.destination, IS_VIP);
		mark_in_use(&inner.destination, IS_TUNNELLED);
	}
	if ((outer.class & ECN_MASK) == ECN_CONGESTED && !propagate_congestion(skb, at, tunnel.version, inner.class))
		return drop(TUNNEL_MALFORMED);
	record_request(skb, at, tunnel.version, &inner, vip_role);
	/* If the outer header is IPv6, the kernel refuses to shrink the packet below the size of that header. So pad
	 * it. The added bytes follow the end of the inner packet, like the padding of short frames. */
	if (version == 6 && skb->len < at + sizeof(struct ipv6) &&
	    bpf_skb_change_tail(skb, at + sizeof(struct ipv6), 0))
		return drop(TUNNEL_MALFORMED);
	if (bpf_skb_adjust_room(skb, -(__s32)tunnel.bytes, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO))
		return drop(TUNNEL_MALFORMED);
	count(tunnel.kind);
	if (tunnel.version != version) {
		__u16 type = tunnel.version == 4 ? hf_htons(ETHERTYPE_IPV4) : hf_htons(ETHERTYPE_IPV6);

		/* The kernel reads the EtherType on receive, so the packet is redirected to ingress again.
		 * Linux 6.3 has flags that would avoid this second pass. */
		bpf_skb_store_bytes(skb, 12, &type, sizeof(type), 0);
		return bpf_redirect(skb->ifindex, BPF_F_INGRESS);
	}
	return TC_ACT_UNSPEC;
}

#endif
