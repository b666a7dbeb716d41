/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The director's programs for XDP and tc, which share their maps. A frame that neither the fast lane nor the SYN
 * defence handles reaches a worker in one of two ways:
 *
 *   card --holdfast_xdp--> socket of the receive queue
 *   interface --holdfast_tc--> private pair --holdfast_pair--> socket --> private pair --holdfast_send--> interface
 *
 * The private pair is a veth pair without checksum offload. The kernel segments packets and finishes their checksums as
 * they enter it, so workers receive the same frames from both hooks. The pair's XDP program must be native, because
 * generic XDP skips redirected packets.
 *
 * A ticket travels through the pair in the frame's destination MAC address. Frames that are not addressed to the
 * director never enter the pair, so a sender cannot forge a ticket. Several processors can run tc for one queue, so the
 * flow's hash, and not the queue, selects the ticket counter. If two processors use one counter at the same instant, a
 * packet can be overtaken.
 *
 * A classic tc filter has no BPF link. It calls the program through a program array instead, which the kernel empties
 * when the array's last descriptor closes. The program then stops running, as if its link had closed.
 */
#include "classify.h"
#include "direct.h"
#include "fast_lane.h"
#include "jumbo.h"
#include "loopback.h"
#include "requests.h"
#include "shedding.h"
#include "syn_cookie.h"
#include "syn_hash.h"

char license_text[] SEC("license") = "Dual BSD/GPL";

/* The sockets of the cards' queues, followed by each worker's socket on the private pair. */
struct {
	__uint(type, BPF_MAP_TYPE_XSKMAP);
	__uint(max_entries, CARD_QUEUES + MAX_QUEUES);
	__type(key, __u32);
	__type(value, __u32);
} sockets SEC(".maps");

/*
 * The tail-call map through which `holdfast_filter` calls `holdfast_tc`. The kernel empties this map when its last
 * descriptor is closed.
 */
struct {
	__uint(type, BPF_MAP_TYPE_PROG_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} filter_target SEC(".maps");

/*
 * The metadata of a packet inside the private pair. It is stored in place of the destination MAC address, because the
 * kernel copies that address to every segment of the packet.
 */
struct stamp {
	__u8 port;     /* twice the number; the kernel's own frames on the pair are multicast, and so have an odd value */
	__u8 segments; /* 0: the packet has no ticket */
	__u16 bucket;
	__u16 ticket; /* the low half; without a ticket, whether the packet is a SYN for a VIP */
};

/* A frame's serial number on a worker's queue. It is stored in front of the frame. */
struct ticket {
	__u16 marker, queue;
	__u32 number;
};

/*
 * Gives a frame a ticket: its serial number on the worker's queue. The flow entry stores the ticket, so that later
 * packets in the fast lane do not overtake the frame.
 */
static __always_inline __u32 take_ticket(struct context *ctx, struct flow_entry *entry)
{
	__u32 index = queue_index(ctx), number, in_a_row;
	struct queue *queue = bpf_map_lookup_elem(&queues, &index);

	if (!queue)
		return 0;
	number = ++queue->sent;
	if (entry) {
		in_a_row = ONCE(entry->order) / TICKETED + SHAPE(ctx, extra);
		ONCE(entry->order) = ((in_a_row < MAX_IN_A_ROW ? in_a_row : MAX_IN_A_ROW) + 1) * TICKETED | (__u16)number;
	}
	return number;
}

/*
 * Puts a ticket in front of a frame. If there is no room for the ticket, the packet counts as in flight until the
 * worker reports a later ticket.
 */
static __always_inline void prepend_ticket(struct context *ctx, __u32 queue, __u32 number)
{
	struct ticket *ticket;

	/*
	 * Return early if the fast lane is disabled, because no ticket is needed. The verifier then also skips the
	 * pointer arithmetic below, which some systems forbid.
	 */
	if (!setup.enabled)
		return;
#ifndef MULTI_BUFFER
	/* Pointers are compared but never subtracted, because subtraction would need an additional capability. */
	if (frame_data(ctx) + (setup.max_ticket_frame & 0xffff) < frame_end(ctx))
		return;
#endif
	if (bpf_xdp_adjust_head(ctx->xdp, -(int)sizeof(*ticket)))
		return;
	ticket = frame_data(ctx);
	if ((void *)(ticket + 1) <= frame_end(ctx))
		*ticket = (struct ticket){ TICKET, queue, number };
}

/*
 * Whether a worker's socket exists. If it does not, a packet must not take a ticket, because no worker would ever
 * report the ticket as finished.
 */
static __always_inline int has_socket(__u32 socket)
{
	if (!bpf_map_lookup_elem(&sockets, &socket))
		return 0;
	barrier();
	return 1;
}

static __always_inline int to_socket(__u32 socket, int is_syn)
{
	struct gate *gate = bpf_map_lookup_elem(&gates, &socket);

	if (!gate)
		return count(DROPPED_NO_SOCKET, XDP_DROP);
	if (is_syn && !admit_syn(gate))
		return count(DROPPED_OVERLOAD, XDP_DROP);
	/* The low bits of the flags are the action to return if there is no socket. */
	if (bpf_redirect_map(&sockets, socket, XDP_DROP) != XDP_REDIRECT)
		return count(DROPPED_NO_SOCKET, XDP_DROP);
	gate->offered++;
	return count(REDIRECTED, XDP_REDIRECT);
}

/* Whether a SYN would be shed behind the private pair. While a SYN defence is active, the SYN may need no worker. */
static __always_inline int would_be_shed(__u32 socket)
{
	struct gate *gate = bpf_map_lookup_elem(&gates, &socket);
	struct plan *plan;

	if (!gate || !is_closed(gate))
		return 0;
	plan = bpf_map_lookup_elem(&syn_plan, &(__u32){ 0 });
	return plan && !ONCE(plan->version);
}

static __always_inline int defend_family(struct context *ctx, const int is_v6)
{
	struct address client = { { 0, 0, hf_htonl(0xffff) } };
	struct syn syn;

	if (!recognize_syn(ctx, &syn, is_v6))
		return -1;
	if (!(is_v6 ? read_at(ctx, LINK_LEN + 8, &client, 16) : read_at(ctx, LINK_LEN + 12, client.words + 3, 4)) ||
	    bpf_map_lookup_elem(&addresses, &client))
		return -1;
	return syn.listener->slots ? forward_syn(ctx, &syn, is_v6) : answer_syn(ctx, &syn, is_v6);
}

/* Applies the SYN flood defence: answers or forwards a SYN without a session. Returns -1 for any other packet. */
static __always_inline int defend(struct context *ctx)
{
	struct link_fields *link = frame_data(ctx);

	if (!setup.enabled || (void *)(link + 1) > frame_end(ctx))
		return -1;
	return link->type == hf_htons(ETHERTYPE_IPV6) ? defend_family(ctx, 1) : defend_family(ctx, 0);
}

SEC(XDP)
int holdfast_xdp(struct xdp_md *xdp)
{
	struct context *ctx = &(struct context){ AT_XDP, .xdp = xdp };
	struct pass_info pass = {};
	__u32 queue;
	int action;

	if (!find_port(ctx))
		return XDP_PASS;
	/* `holdfast_own` steers these frames. Parsing them here too would exceed the verifier's limit. */
	if (setup.translates_vips && is_from_director(ctx))
		return XDP_PASS;
	action = forward_exchange(ctx);
	if (action >= 0)
		return action;
	action = fast_lane(ctx, &pass);
	if (action >= 0)
		return action;
	action = classify(ctx);
	if (action == SYN_FOR_VIP) {
		action = defend(ctx);
		return action >= 0 ? action : to_socket(queue_index(ctx), 1);
	}
	if (action >= 0)
		return action;
	queue = queue_index(ctx);
	if (pass.needs_ticket && has_socket(queue))
		prepend_ticket(ctx, queue, take_ticket(ctx, pass.entry));
	return to_socket(queue, 0);
}

/* Whether a packet belongs to a VLAN's interface, and not to the interface at which tc sees it. */
static __always_inline int belongs_to_vlan(struct __sk_buff *skb)
{
	return FIELD(skb, vlan_present) && FIELD(skb, vlan_tci) & 0xfff;
}

SEC("classifier")
int holdfast_tc(struct __sk_buff *skb)
{
	struct context *ctx = &(struct context){ AT_TC, .skb = skb };
	struct pass_info pass = {};
	struct stamp *stamp;
	__u32 worker;
	int action;

	ctx->shape = bpf_map_lookup_elem(&shapes, &(__u32){ 0 });
	if (belongs_to_vlan(skb) || !ctx->shape || !find_port(ctx) || is_for_local_backend(ctx))
		return count(PASSED, TC_ACT_UNSPEC);
	if (FIELD(skb, protocol) == hf_htons(ETHERTYPE_IPV4))
		inspect(ctx, 0);
	else if (FIELD(skb, protocol) == hf_htons(ETHERTYPE_IPV6))
		inspect(ctx, 1);
	else
		return count(PASSED, TC_ACT_UNSPEC);
	action = forward_exchange(ctx);
	if (action >= 0)
		return action;
	action = fast_lane(ctx, &pass);
	if (action >= 0)
		return action;
	action = classify(ctx);
	if (action >= TC_ACT_UNSPEC)
		return action;
	if (!SHAPE(ctx, headers) && FIELD(skb, protocol) == hf_htons(ETHERTYPE_IPV6))
		inspect_jumbo(ctx, &pass);

	stamp = frame_data(ctx);
	if ((void *)(stamp + 1) > frame_end(ctx))
		return count(DROPPED_MALFORMED, TC_ACT_SHOT);
	worker = SHAPE(ctx, bucket) % setup.workers;
	if (action == SYN_FOR_VIP && would_be_shed(CARD_QUEUES + worker))
		return count(DROPPED_OVERLOAD, TC_ACT_SHOT);
	*stamp = (struct stamp){ 2 * port_number(ctx), 0, SHAPE(ctx, bucket), action == SYN_FOR_VIP };
	/* Take the ticket now, so that later packets cannot overtake this one while it is in the veth pair. */
	if (pass.needs_ticket && has_socket(CARD_QUEUES + worker)) {
		stamp->segments = SHAPE(ctx, extra) < 255 ? SHAPE(ctx, extra) + 1 : 255;
		stamp->ticket = take_ticket(ctx, pass.entry);
	}
	/*
	 * Select the worker's queue on the private pair. The kernel forwards a packet on the transmit queue that has
	 * the same number as its receive queue, and `queue_mapping` holds that number plus 1.
	 */
	skb->queue_mapping = worker + 1;
	return redirect_untagged(ctx, setup.pair);
}

/*
 * The classic filter for kernels without tcx. It stays attached after the daemon exits, but does nothing once the
 * kernel has emptied `filter_target`.
 */
SEC("classifier")
int holdfast_filter(struct __sk_buff *skb)
{
	bpf_tail_call(skb, &filter_target, 0);
	return TC_ACT_UNSPEC;
}

/*
 * A classic filter that outlives the daemon. A kernel that translates VIPs would otherwise pass the clients' packets to
 * its own backends until the traffic has moved, and those would reset the connections of other backends. Such a
 * kernel has no blackhole routes for LIPs either.
 */
SEC("classifier")
int holdfast_drop(struct __sk_buff *skb)
{
	struct context *ctx = &(struct context){ AT_TC, .skb = skb };
	__u64 *until = bpf_map_lookup_elem(&drop_until, &(__u32){ 0 });

	/* A packet type other than 0 means that the frame is for another MAC address. */
	if (!until || FIELD(skb, pkt_type) || belongs_to_vlan(skb) || !find_port(ctx) || !bypasses_directors(ctx) ||
	    bpf_ktime_get_ns() >= *until)
		return TC_ACT_UNSPEC;
	return count(DROPPED_NO_SOCKET, TC_ACT_SHOT);
}

/*
 * Runs at the egress of a data interface in LAN mode. Frames for the interface's own MAC address go to its ingress, and
 * so does a copy of each broadcast that resolves a VIP or a LIP.
 */
SEC("classifier")
int holdfast_loop(struct __sk_buff *skb)
{
	struct context *ctx = &(struct context){ AT_TC, .skb = skb };
	struct link_fields *link = frame_data(ctx);

	if ((void *)(link + 1) > frame_end(ctx) || belongs_to_vlan(skb) || !find_port(ctx))
		return TC_ACT_UNSPEC;
	if (is_own_mac(ctx, link->macs)) {
		skb->mark = 0; /* as in a packet from another machine */
		return bpf_redirect(FIELD(skb, ifindex), BPF_F_INGRESS);
	}
	if (resolves_steered(ctx, link))
		bpf_clone_redirect(skb, FIELD(skb, ifindex), BPF_F_INGRESS);
	return TC_ACT_UNSPEC;
}

/* Selects the frames of `holdfast_loop` for a packet socket (worker/relay.rs). Returns how many bytes to keep. */
SEC("socket")
int holdfast_tap(struct __sk_buff *skb)
{
	struct context *ctx = &(struct context){ AT_TC, .skb = skb };
	struct link_fields link;
	__u64 *until;

	if (belongs_to_vlan(skb) || !find_port(ctx) || !read_at(ctx, 0, &link, sizeof(link)))
		return 0;
	/* At this point, the tag of a VLAN's interface may be in the frame. */
	if (link.type == hf_htons(ETHERTYPE_CTAG) || link.type == hf_htons(ETHERTYPE_STAG))
		return 0;
	until = bpf_map_lookup_elem(&reflects_until, &(__u32){ port_number(ctx) });
	if (!until)
		return 0;
	if (FIELD(skb, pkt_type) != PACKET_OUTGOING) {
		if (link.type == hf_htons(ETHERTYPE_PROBE) && is_own_mac(ctx, link.macs + 3))
			ONCE(*until) = bpf_ktime_get_ns() + REFLECTION_NS;
		return 0;
	}
	if (is_own_mac(ctx, link.macs))
		return bpf_ktime_get_ns() < ONCE(*until) ? 0 : FIELD(skb, len);
	return resolves_steered(ctx, &link) ? FIELD(skb, len) : 0;
}

/*
 * Steers frames at an interface with native XDP: those of `holdfast_loop`, which the driver does not see, and those
 * that `holdfast_xdp` has left to it.
 */
SEC("classifier")
int holdfast_own(struct __sk_buff *skb)
{
	struct context *ctx = &(struct context){ AT_TC, .skb = skb };
	struct link_fields *link = frame_data(ctx);

	if ((void *)(link + 1) <= frame_end(ctx) && find_port(ctx) &&
	    (setup.translates_vips ? is_from_director(ctx) : is_own_mac(ctx, link->macs + 3)))
		bpf_tail_call(skb, &filter_target, 0);
	return TC_ACT_UNSPEC;
}

/*
 * Runs at the workers' end of the private pair, where the kernel has already segmented packets and finished their
 * checksums. A merged packet's ticket is attached to its last segment.
 */
SEC(XDP)
int holdfast_pair(struct xdp_md *xdp)
{
	struct context *ctx = &(struct context){ BEHIND_PAIR, .xdp = xdp };
	struct stamp *at = frame_data(ctx), stamp;
	struct queue *queue;
	__u32 index, sent;
	int action;

	if ((void *)(at + 1) > frame_end(ctx) || at->port & 1)
		return XDP_DROP;
	stamp = *at;
	barrier();
	write_mac((void *)at, alias(stamp.port / 2));
	index = CARD_QUEUES + stamp.bucket;
	if (!stamp.segments) {
		action = stamp.ticket ? defend(ctx) : -1;
		if (action >= 0)
			return action;
	} else if ((queue = bpf_map_lookup_elem(&queues, &index))) {
		queue->arrived = queue->arriving == stamp.ticket ? queue->arrived + 1 : 1;
		queue->arriving = stamp.ticket;
		sent = ONCE(queue->sent);
		if (queue->arrived >= stamp.segments)
			prepend_ticket(ctx, index, sent - (__s16)(sent - stamp.ticket));
	}
	return to_socket(CARD_QUEUES + FIELD(xdp, rx_queue_index), !stamp.segments && stamp.ticket);
}

/*
 * Sends a frame from a worker or from the SYN defence. The frame's source MAC address encodes the outgoing interface.
 */
SEC("classifier")
int holdfast_send(struct __sk_buff *skb)
{
	struct context *ctx = &(struct context){ AT_TC, .skb = skb };
	struct link_fields *link = frame_data(ctx);
	struct egress egress;
	__u64 source;

	if ((void *)(link + 1) > frame_end(ctx))
		return TC_ACT_SHOT;
	source = read_mac(link->macs + 3);
	if (source != alias(source >> 40))
		return TC_ACT_SHOT; /* the kernel's own frame */
	if (!choose_egress(ctx, source >> 40, &egress))
		return count(DROPPED_UNSENT, TC_ACT_SHOT);
	write_mac(link->macs + 3, egress.mac);
	return redirect_untagged(ctx, egress.ifindex);
}
