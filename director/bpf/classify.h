/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Finds the frames for a VIP or a LIP, and passes all other frames to the kernel. A local IP (LIP) is an address that
 * directors use as the source of full-NAT and tunnel packets.
 *
 * Packets for a VIP or a LIP never reach the kernel from here, because the kernel would forward them or answer the
 * client with an ICMP error. If their receive queue has no AF_XDP socket, they are therefore dropped.
 *
 * Frames for another MAC address are passed to the kernel, which drops them. Without this check, a flooding switch or a
 * promiscuous interface would make two directors forward the same packet.
 *
 * Fragments are steered like whole packets. Only the first fragment has ports, so later fragments from a backend's
 * address are looked up with source port 0.
 *
 * TCP and UDP packets of clients that a listener's `allow` and `deny` lists deny are dropped. The workers repeat this
 * check, so a packet that cannot be classified here is redirected like any other.
 */
#ifndef HOLDFAST_CLASSIFY_H
#define HOLDFAST_CLASSIFY_H

#include "ports.h"

/* These definitions are mirrored in director/src/steering. */
#define MAX_ADDRESSES 16384

/* An address in network order; IPv4 mapped (::ffff:a.b.c.d). */
struct address {
	__u32 words[4];
};

/* The value of an address is its kind in the low bits, and above them the ID of a VIP's filter, or 0. */
#define VIP 1
#define OWN 3 /* an address of this machine; 2 is a LIP */
#define KIND_BITS 2

/* A preallocated map would reuse the memory of a replaced value while the program may still read it. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_ADDRESSES);
	__type(key, struct address);
	__type(value, __u32);
} addresses SEC(".maps");

/* The source of a dnat backend's replies. They are addressed to clients, but pass through the directors. */
struct source {
	struct address address;
	__u16 port; /* as in the packet */
	__u16 protocol;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 2 * 4 * MAX_ADDRESSES); /* old and new sources, each with port 0 as well */
	__type(key, struct source);
	__type(value, __u32); /* with port 0: the ID of the backend's table in `source_ports`, or 0 */
} sources SEC(".maps");

/* A trie holds many tables. Each key begins with a table's ID (director/src/steering/trie.rs). */
struct port_key {
	__u32 bits;
	__u32 table;
	__u16 protocol;
	__u16 port; /* as in the packet */
};

struct client_key {
	__u32 bits;
	__u32 table;
	struct address address;
};

struct port_value {
	__u32 list; /* the ID of a table in `clients` */
	__u32 listener;
};

struct client_value {
	__u32 admitted;
	__u32 unused;
};

#define TRIE(name, entries, key_type, value_type)         \
	struct {                                          \
		__uint(type, BPF_MAP_TYPE_LPM_TRIE);      \
		__uint(map_flags, BPF_F_NO_PREALLOC);     \
		__uint(max_entries, entries);             \
		__type(key, key_type);                    \
		__type(value, value_type);                \
	} name SEC(".maps")

/* During a change, a trie holds both the old and the new tables. */
#define MAX_PORT_BLOCKS 1048576
#define MAX_RULES 1048576

/* The ports from which a dnat backend without a port replies. The protocol and the value are 0. */
TRIE(source_ports, MAX_PORT_BLOCKS, struct port_key, struct port_value);
/* A VIP's filter: the ports whose listener has a list. */
TRIE(filtered_ports, MAX_PORT_BLOCKS, struct port_key, struct port_value);
/* A listener's `allow` and `deny` prefixes. A client without a match is admitted. */
TRIE(clients, MAX_RULES, struct client_key, struct client_value);

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_ADDRESSES);
	__type(key, __u32); /* a listener's ID */
	__type(value, __u64);
} denied_packets SEC(".maps");

#define ETHERTYPE_CTAG 0x8100 /* IEEE 802.1Q */
#define ETHERTYPE_STAG 0x88a8 /* IEEE 802.1ad */
#define ICMP 1
#define ICMPV6 58
#define NEIGHBOUR_SOLICITATION 135

/* Minimal header definitions with only the fields in use, so that linux/bpf.h is the only include needed. */
struct vlan {
	__u16 tci;
	__u16 type;
} __attribute__((packed));

struct ipv4 {
	__u8 version_ihl;
	__u8 unused[5];
	__u16 fragment;
	__u8 time_to_live;
	__u8 protocol;
	__u16 checksum;
	__u32 source;
	__u32 destination;
} __attribute__((packed));

struct ipv6 {
	__u8 version_class;
	__u8 unused[5];
	__u8 protocol;
	__u8 hop_limit;
	__u32 source[4];
	__u32 destination[4];
} __attribute__((packed));

struct fragment {
	__u8 protocol;
	__u8 reserved;
	__u16 offset;
	__u32 id;
} __attribute__((packed));

#define HOP_BY_HOP 0
#define PROTOCOL_FRAGMENT 44 /* IPv6 */

/* Removes a single VLAN tag. Fails unless the tag is in the first buffer. */
static __always_inline int untag(struct context *ctx)
{
	struct link_fields *ethernet = frame_data(ctx);
	__u8 macs[12];

	if ((void *)(ethernet + 1) > frame_end(ctx))
		return -1;
	__builtin_memcpy(macs, ethernet, sizeof(macs));
	if (bpf_xdp_adjust_head(ctx->xdp, sizeof(struct vlan)))
		return -1;
	ethernet = frame_data(ctx);
	if ((void *)(ethernet + 1) > frame_end(ctx))
		return -1;
	__builtin_memcpy(ethernet, macs, sizeof(macs));
	return 0;
}

/*
 * ICMP errors from the path to a dnat backend are also addressed to the client, so they are matched by the packet
 * that they quote. Sets `source` to the quoted packet's destination, and returns whether that succeeded.
 */
static __always_inline int read_quoted_source(struct context *ctx, struct source *source, __u64 message)
{
	__u64 transport;
	__u16 ports[2];
	__u8 type;

	if (!read_at(ctx, message, &type, sizeof(type)))
		return 0;
	if (source->protocol == ICMP) {
		struct ipv4 quoted;

		if ((type != 3 && type != 11) || !read_at(ctx, message + 8, &quoted, sizeof(quoted)))
			return 0;
		source->address.words[3] = quoted.destination;
		source->protocol = quoted.protocol;
		transport = message + 8 + (quoted.version_ihl & 15) * 4;
	} else {
		struct fragment fragment;
		struct ipv6 quoted;

		if (type < 1 || type > 3 || !read_at(ctx, message + 8, &quoted, sizeof(quoted)))
			return 0;
		source->address.words[0] = quoted.destination[0];
		source->address.words[1] = quoted.destination[1];
		source->address.words[2] = quoted.destination[2];
		source->address.words[3] = quoted.destination[3];
		source->protocol = quoted.protocol;
		transport = message + 8 + sizeof(quoted);
		if (quoted.protocol == PROTOCOL_FRAGMENT && read_at(ctx, transport, &fragment, sizeof(fragment))) {
			source->protocol = fragment.protocol;
			transport += sizeof(fragment);
		}
	}
	if (!read_at(ctx, transport, ports, sizeof(ports)))
		return 0;
	source->port = ports[1];
	return 1;
}

/* Whether a dnat backend replies from this source. Clears the source's port. */
static __always_inline int is_dnat_source(struct source *source)
{
	struct port_key key = { .bits = 64, .port = source->port };
	__u32 *table;

	if (bpf_map_lookup_elem(&sources, source))
		return 1;
	source->port = 0;
	table = bpf_map_lookup_elem(&sources, source);
	if (!table || !*table)
		return 0;
	key.table = *table;
	if (!bpf_map_lookup_elem(&source_ports, &key))
		return 0;
	return 1;
}

/* Whether the listener denies a packet's sender. If so, counts the packet. `kind` is the VIP's value in `addresses`. */
static __always_inline int is_denied(const struct address *vip, __u32 kind, const struct source *source, __u16 port)
{
	struct port_key port_key = { .bits = 64, .table = kind >> KIND_BITS, .protocol = source->protocol, .port = port };
	struct client_key client_key = { .bits = 160, .address = source->address };
	struct client_value *rule;
	struct port_value *listener;
	__u32 *current_kind, id;
	__u64 *packets;

	listener = bpf_map_lookup_elem(&filtered_ports, &port_key);
	if (!listener)
		return 0;
	client_key.table = listener->list;
	id = listener->listener;
	order_accesses(); /* the daemon writes a list before the filter that refers to it */
	rule = bpf_map_lookup_elem(&clients, &client_key);
	if (!rule || rule->admitted)
		return 0;
	/* If the VIP has a new filter by now, the daemon may have removed the prefix that admits this client. */
	order_accesses();
	current_kind = bpf_map_lookup_elem(&addresses, vip);
	if (!current_kind || *current_kind != kind)
		return 0;
	packets = bpf_map_lookup_elem(&denied_packets, &id);
	if (packets)
		*packets += 1;
	return 1;
}

/* The results of `classify` that are not verdicts. */
#define FOR_WORKER -2
#define SYN_FOR_VIP -3

/* Returns FOR_WORKER or SYN_FOR_VIP if the director must handle the packet. Otherwise returns the verdict. */
static __always_inline int classify(struct context *ctx)
{
	struct link_fields ethernet;
	struct address address = {};
	struct source source = {};
	__u32 *value, kind = 0;
	__u16 ports[2], flags;
	__u16 type, vlans = 0;
	__u16 offset = 0; /* fragment offset; 0 for a first fragment or a whole packet */
	__u64 at = 0;
	int tags = 0, result = FOR_WORKER;

	if (!read_at(ctx, at, &ethernet, sizeof(ethernet)))
		return count(DROPPED_MALFORMED, drop_verdict(ctx));
	at += sizeof(ethernet);
	type = ethernet.type;

	/* Parse at most two tags (QinQ). Frames with more are passed on, because the kernel will not accept them. */
#pragma unroll
	for (int i = 0; i < (ctx->hook == AT_TC ? 0 : 2); i++) {
		struct vlan vlan;

		if (type != hf_htons(ETHERTYPE_CTAG) && type != hf_htons(ETHERTYPE_STAG))
			break;
		if (!read_at(ctx, at, &vlan, sizeof(vlan)))
			return count(DROPPED_MALFORMED, drop_verdict(ctx));
		at += sizeof(vlan);
		type = vlan.type;
		vlans |= vlan.tci & hf_htons(0x0fff);
		tags += 1;
	}

	if (type == hf_htons(ETHERTYPE_IPV4)) {
		struct ipv4 ip;

		if (!read_at(ctx, at, &ip, sizeof(ip)) || ip.version_ihl >> 4 != 4)
			return count(DROPPED_MALFORMED, drop_verdict(ctx));
		address.words[2] = hf_htonl(0xffff);
		address.words[3] = ip.destination;
		source.address.words[2] = hf_htonl(0xffff);
		source.address.words[3] = ip.source;
		source.protocol = ip.protocol;
		at += (ip.version_ihl & 15) * 4;
		offset = ip.fragment & hf_htons(0x1fff);
	} else if (type == hf_htons(ETHERTYPE_IPV6)) {
		struct fragment fragment;
		struct ipv6 ip;
		__u8 icmp_type;

		if (!read_at(ctx, at, &ip, sizeof(ip)) || ip.version_class >> 4 != 6)
			return count(DROPPED_MALFORMED, drop_verdict(ctx));
		address.words[0] = ip.destination[0];
		address.words[1] = ip.destination[1];
		address.words[2] = ip.destination[2];
		address.words[3] = ip.destination[3];
		source.address.words[0] = ip.source[0];
		source.address.words[1] = ip.source[1];
		source.address.words[2] = ip.source[2];
		source.address.words[3] = ip.source[3];
		source.protocol = ip.protocol;
		at += sizeof(ip);
		/* The kernel may add a hop-by-hop header to a merged packet (jumbo.h). Both headers begin with the next protocol. */
		if ((ip.protocol == PROTOCOL_FRAGMENT || ip.protocol == HOP_BY_HOP) &&
		    read_at(ctx, at, &fragment, sizeof(fragment)) && (ip.protocol != HOP_BY_HOP || !fragment.reserved)) {
			source.protocol = fragment.protocol;
			offset = ip.protocol == HOP_BY_HOP ? 0 : fragment.offset & hf_htons(0xfff8);
			at += sizeof(fragment);
		}
		/* In LAN mode, hosts verify a VIP or LIP by unicast, and the daemon answers from a packet socket. */
		if (ip.protocol == ICMPV6 && ip.hop_limit == 255 && read_at(ctx, at, &icmp_type, sizeof(icmp_type)) &&
		    icmp_type == NEIGHBOUR_SOLICITATION)
			return count(PASSED, pass_verdict(ctx));
	} else {
		return count(PASSED, pass_verdict(ctx));
	}

	value = bpf_map_lookup_elem(&addresses, &address);
	if (value)
		kind = *value;
	if (kind == OWN)
		return count(PASSED, pass_verdict(ctx));
	if (!kind) {
		/* A later fragment keeps port 0. Its payload is not read, because it may be a single byte. */
		if (!offset) {
			int is_icmp = source.protocol == ICMP || source.protocol == ICMPV6;

			if (is_icmp ? !read_quoted_source(ctx, &source, at) :
				      !read_at(ctx, at, &source.port, sizeof(source.port)))
				return count(PASSED, pass_verdict(ctx));
		}
		if (!is_dnat_source(&source))
			return count(PASSED, pass_verdict(ctx));
	}
	/*
	 * With several data interfaces, pass a tagged frame to the kernel, because its VLAN may be a data interface
	 * too.
	 */
	if (is_for_other_mac(ctx, &ethernet) || (vlans && setup.interfaces > 1))
		return count(PASSED, pass_verdict(ctx));
	if (kind >> KIND_BITS && !offset && (source.protocol == TCP || source.protocol == UDP) &&
	    read_at(ctx, at, ports, sizeof(ports)) && is_denied(&address, kind, &source, ports[1]))
		return count(DROPPED_DENIED, drop_verdict(ctx));
	if (kind % (1 << KIND_BITS) == VIP && source.protocol == TCP && !offset &&
	    read_at(ctx, at + 12, &flags, sizeof(flags)) && (flags & hf_htons(SYN | ACK)) == hf_htons(SYN))
		result = SYN_FOR_VIP;
	/* A tag with VLAN ID 0 only carries a priority, so the frame counts as untagged. */
	if (tags > 1 || vlans || (tags && untag(ctx)))
		return count(DROPPED_VLAN, drop_verdict(ctx));
	return result;
}

#endif
