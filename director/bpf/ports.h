/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The director's interfaces, and the ways in which a frame leaves a program. Mirrored by director/src/fast_lane/ports.rs. */
#ifndef HOLDFAST_PORTS_H
#define HOLDFAST_PORTS_H

#include "flow_table.h"

#define PORTS 64 /* a number from PORTS on stands for the kernel at the ingress of the port PORTS below it */
#define INDEXES 65536
#define ALIAS 0x0100464802 /* the first five bytes of a port's alias; the sixth is its number (director/src/port.rs) */

struct port {
	__u64 mac;
	__u32 ifindex;     /* 0: the interface is missing */
	__u32 xdp_ifindex; /* 0 unless the interface sends frames that native XDP redirects to it */
};

SHARED(ports, PORTS, struct port);
/*
 * Indexed by the low bits of an interface's index. The low 48 bits of a value are the interface's MAC address, or 0 to
 * accept any address. The high 16 bits are the number of its port.
 */
SHARED(port_of_index, INDEXES, __u64);

enum counter {
	PASSED,            /* to the kernel */
	REDIRECTED,        /* to a socket */
	DROPPED_NO_SOCKET, /* for a VIP or LIP, but no socket on this queue */
	DROPPED_MALFORMED, /* too short for the header of its EtherType, or the wrong IP version */
	DROPPED_VLAN,      /* for a VIP or LIP behind a VLAN tag */
	DROPPED_DENIED,    /* from a client that the listener denies */
	DROPPED_UNSENT,    /* the outgoing interface is missing, or the kernel refused a part of the rewrite */
	DROPPED_OVERLOAD,  /* a SYN for a worker that is behind */
	COUNTERS,
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} counters SEC(".maps");

static __always_inline int count(__u32 counter, int action)
{
	__u64 *value = bpf_map_lookup_elem(&counters, &counter);

	if (value)
		*value += 1; /* per CPU, and the programs do not preempt each other */
	return action;
}

/* Looks up the receiving interface. The lookup cannot fail, but the verifier requires the check. */
static __always_inline int find_port(struct context *ctx)
{
	__u32 index = (ctx->hook == AT_TC ? FIELD(ctx->skb, ifindex) : FIELD(ctx->xdp, ingress_ifindex)) % INDEXES;
	__u64 *port = bpf_map_lookup_elem(&port_of_index, &index);

	if (!port)
		return 0;
	ctx->port = ONCE(*port);
	return 1;
}

static __always_inline __u32 port_number(struct context *ctx)
{
	return ctx->port >> 48;
}

/* The index of a frame's receive queue or bucket in `queues`. */
static __always_inline __u32 queue_index(struct context *ctx)
{
	if (ctx->hook == AT_TC)
		return CARD_QUEUES + SHAPE(ctx, bucket);
	return port_number(ctx) * MAX_QUEUES + FIELD(ctx->xdp, rx_queue_index);
}

static __always_inline __u64 read_mac(const __u16 *at)
{
	return at[0] | (__u64)at[1] << 16 | (__u64)at[2] << 32;
}

static __always_inline void write_mac(__u16 *at, __u64 mac)
{
	WORD32(at) = mac;
	at[2] = mac >> 32;
}

static __always_inline __u64 alias(__u64 port)
{
	return port << 40 | ALIAS;
}

static __always_inline int is_for_other_mac(struct context *ctx, const struct link_fields *link)
{
	return ctx->port << 16 != read_mac(link->macs) << 16 && ctx->port << 16;
}

/* The bit of an interface's index that selects its ingress. Shifted down, it is BPF_F_INGRESS. */
#define INGRESS_SHIFT 31

struct egress {
	__u64 mac;
	__u32 ifindex; /* an index of 0: the frame is not redirected */
};

/* Chooses the interface and the source MAC address for a port. Fails if this hook cannot send there. */
static __always_inline int choose_egress(struct context *ctx, __u32 number, struct egress *egress)
{
	__u32 ingress = number / PORTS << INGRESS_SHIFT, ifindex;
	struct port *port;

	*egress = (struct egress){ ctx->hook == BEHIND_PAIR ? alias(number) : ctx->port, ingress };
	if (ctx->hook == BEHIND_PAIR || (ctx->hook == AT_XDP && number % PORTS == port_number(ctx)))
		return 1;
	/* XDP cannot redirect to another interface's ingress, so the lookup fails for such a number. */
	port = bpf_map_lookup_elem(&ports, &(__u32){ ctx->hook == AT_TC ? number % PORTS : number });
	if (!port)
		return 0;
	ifindex = ctx->hook == AT_TC ? port->ifindex : port->xdp_ifindex;
	*egress = (struct egress){ port->mac, ifindex | ingress };
	return ifindex;
}

/* Sends a packet from tc, without its priority tag. */
static __always_inline int redirect_untagged(struct context *ctx, __u32 ifindex)
{
	if (FIELD(ctx->skb, vlan_present))
		bpf_skb_vlan_pop(ctx->skb);
	return bpf_redirect(ifindex & ~(1U << INGRESS_SHIFT), ifindex >> INGRESS_SHIFT);
}

/* Sends a frame. `ifindex` is a result of `choose_egress`. */
static __always_inline int send_frame(struct context *ctx, struct cpu_stats *cpu_stats, __u32 ifindex)
{
	if (ctx->hook == AT_TC)
		return redirect_untagged(ctx, ifindex);
	if (ctx->hook == BEHIND_PAIR)
		return XDP_PASS; /* to the program `holdfast_send` */
	if (ifindex >> INGRESS_SHIFT)
		return XDP_PASS;
	if (ifindex)
		return bpf_redirect(ifindex, 0);
	*ELEMENT(cpu_stats->returned, port_number(ctx)) += 1;
	return XDP_TX;
}

#endif
