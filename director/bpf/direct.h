/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Lets a director's machine be a backend of `dsr-l2` listeners. A packet that a director has forwarded is still
 * addressed to the VIP, so only its source MAC address distinguishes it from a client's packet.
 *
 * With `translates-vips`, XDP leaves the directors' frames to tc, which passes to the kernel any packet for a `dsr-l2`
 * listener that comes from a director's MAC address. If a director's address is still unresolved, its packet counts as
 * a client's, and follows its session to the same backend.
 *
 * `holdfast_drop` is always a classic filter, so that it outlives the daemon. It also replaces the blackhole routes of
 * the LIPs, which would stop the replies that kube-proxy forwards from other nodes.
 */
#ifndef HOLDFAST_DIRECT_H
#define HOLDFAST_DIRECT_H

#include "loopback.h"

/* These definitions are mirrored in director/src/steering/direct.rs. */
#define MAX_DIRECTOR_MACS 4096

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_DIRECTOR_MACS);
	__type(key, __u64);
	__type(value, __u32); /* unused */
} director_macs SEC(".maps");

struct direct_key {
	__u32 bits;
	struct address vip;
	__u32 table; /* 0 */
	__u16 protocol;
	__u16 port;
};

/* The ports of the `dsr-l2` listeners. Protocol 0 with port 0 stands for later fragments and ICMP errors. */
TRIE(direct_ports, MAX_PORT_BLOCKS, struct direct_key, struct port_value);

/* The time in nanoseconds at which `holdfast_drop` stops dropping. The daemon keeps advancing it. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} drop_until SEC(".maps");

static __always_inline int is_from_director(struct context *ctx)
{
	__u16 macs[6];
	__u64 source;

	if (!read_at(ctx, 0, macs, sizeof(macs)))
		return 0;
	source = read_mac(macs + 3);
	if (is_own_mac(ctx, macs + 3))
		return 1;
	if (!bpf_map_lookup_elem(&director_macs, &source))
		return 0;
	barrier();
	return 1;
}

/* Fills in the key of a packet. Fails unless it is TCP, UDP, a fragment or an ICMP error. */
static __always_inline int read_direct_key(struct context *ctx, struct direct_key *key)
{
	struct link_fields link;
	__u16 ports[2], offset = 0;
	__u64 at = LINK_LEN;
	__u8 protocol, type;

	*key = (struct direct_key){ .bits = 192 };
	if (!read_at(ctx, 0, &link, sizeof(link)))
		return 0;
	if (link.type == hf_htons(ETHERTYPE_IPV4)) {
		struct ipv4 ip;

		if (!read_at(ctx, at, &ip, sizeof(ip)))
			return 0;
		key->vip = (struct address){ { 0, 0, hf_htonl(0xffff), ip.destination } };
		protocol = ip.protocol;
		offset = ip.fragment & hf_htons(0x1fff);
		at += (ip.version_ihl & 15) * 4;
	} else {
		struct fragment next;

		if (link.type != hf_htons(ETHERTYPE_IPV6) || !read_at(ctx, at + 6, &protocol, 1) ||
		    !read_at(ctx, at + 24, &key->vip, 16))
			return 0;
		at += sizeof(struct ipv6);
		if ((protocol == PROTOCOL_FRAGMENT || protocol == HOP_BY_HOP) && read_at(ctx, at, &next, sizeof(next))) {
			offset = protocol == HOP_BY_HOP ? 0 : next.offset & hf_htons(0xfff8);
			protocol = next.protocol;
			at += sizeof(next);
		}
	}
	if (offset)
		return 1;
	if (protocol == ICMP || protocol == ICMPV6)
		return read_at(ctx, at, &type, 1) && (protocol == ICMP ? type == 3 || type == 11 : type < 128);
	if ((protocol != TCP && protocol != UDP) || !read_at(ctx, at, ports, sizeof(ports)))
		return 0;
	key->protocol = protocol;
	key->port = ports[1];
	return 1;
}

/* Whether a director has already chosen this machine as the packet's backend. */
static __always_inline int is_for_local_backend(struct context *ctx)
{
	struct direct_key key;

	if (!setup.translates_vips || !is_from_director(ctx) || !read_direct_key(ctx, &key) ||
	    !bpf_map_lookup_elem(&direct_ports, &key))
		return 0;
	barrier();
	return 1;
}

/* Whether a packet is for a LIP, or is for a VIP and has passed no director. */
static __always_inline int bypasses_directors(struct context *ctx)
{
	struct direct_key key;
	__u32 *kind;

	if (!read_direct_key(ctx, &key))
		return 0;
	kind = bpf_map_lookup_elem(&addresses, &key.vip);
	return kind && *kind != OWN && !(*kind % (1 << KIND_BITS) == VIP && is_from_director(ctx));
}

#endif
