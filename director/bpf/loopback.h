/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * In LAN mode, a machine may hold an address that its own kernel sends to. A switch returns no frame to the port that
 * it came from, so these functions select the frames that the director returns instead.
 *
 * The machine resolves a VIP or LIP like any other host, and gets its own MAC address if its director is the holder.
 * `holdfast_loop` at tc egress moves the frames for that address to the interface's ingress. It also copies ARP and
 * neighbour discovery for VIPs and LIPs to the ingress, in both directions. No route changes when an address moves, and
 * the program keeps no state. If the egress has other programs, worker/relay.rs does the same work after them.
 *
 * Packets for the machine, or for a destination that only its kernel can reach, enter at a data interface's ingress.
 * Their next hop has the port's number plus 64. With native XDP, they use the fast lane only if they are for the
 * interface on which they arrived.
 */
#ifndef HOLDFAST_LOOPBACK_H
#define HOLDFAST_LOOPBACK_H

#include "classify.h"

#define ETHERTYPE_ARP 0x0806
#define ETHERTYPE_PROBE 0x88b6 /* director/src/xdp/tap.rs */
#define PACKET_OUTGOING 4
#define NEIGHBOUR_ADVERTISEMENT 136

/* The offsets of addresses in frames. */
#define ARP_SENDER (LINK_LEN + 14)
#define ARP_TARGET (LINK_LEN + 24)
#define DISCOVERY_TARGET (LINK_LEN + 48)

/* How long a returned probe counts. The daemon sends one every second. */
#define REFLECTION_NS 3500000000ULL

/* For each port, the time until which its network is known to return the frames for the port's own MAC address. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, PORTS);
	__type(key, __u32);
	__type(value, __u64);
} reflects_until SEC(".maps");

static __always_inline int is_own_mac(struct context *ctx, const __u16 *mac)
{
	return ctx->port << 16 == read_mac(mac) << 16;
}

/* Whether the address of `length` bytes at this offset is a VIP or a LIP. */
static __always_inline int is_steered(struct context *ctx, __u64 at, const int length)
{
	struct address address = { { 0, 0, hf_htonl(0xffff) } };
	__u32 *kind;

	if (!read_at(ctx, at, address.words + 4 - length / 4, length))
		return 0;
	kind = bpf_map_lookup_elem(&addresses, &address);
	return kind && *kind != OWN;
}

/* Whether a frame is a broadcast or multicast that requests or announces the MAC address of a VIP or a LIP. */
static __always_inline int resolves_steered(struct context *ctx, const struct link_fields *link)
{
	__u16 ether_type = link->type;
	__u8 protocol, type;

	if (!(read_mac(link->macs) & 1))
		return 0;
	if (ether_type == hf_htons(ETHERTYPE_ARP))
		return is_steered(ctx, ARP_TARGET, 4) || is_steered(ctx, ARP_SENDER, 4);
	return ether_type == hf_htons(ETHERTYPE_IPV6) && read_at(ctx, LINK_LEN + 6, &protocol, 1) && protocol == ICMPV6 &&
	       read_at(ctx, LINK_LEN + sizeof(struct ipv6), &type, 1) &&
	       (type == NEIGHBOUR_SOLICITATION || type == NEIGHBOUR_ADVERTISEMENT) && is_steered(ctx, DISCOVERY_TARGET, 16);
}

#endif
