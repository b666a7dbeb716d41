/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The fast lane: eligible packets of known sessions are rewritten and forwarded in the kernel. All other packets,
 * including those that fail any check, are passed to the worker.
 *
 * The daemon adds and removes sessions in shared memory (director/src/fast_lane). Each direction of a session has a
 * flow entry with the key to match, the rewrite to apply, and the time and sequence numbers of the last packet. An
 * entry has at most one owner. The entry's first word holds its state, and is read before and after the other fields to
 * detect a concurrent change.
 *
 * Ordering: the fast lane must not overtake packets of the same direction that the worker still holds. So each packet
 * passed to the worker carries a numbered ticket, and the worker reports the last ticket that it has finished. While a
 * direction has an unfinished ticket, its later packets are passed to the worker too. For a new entry, it is unknown
 * which queued packets belong to its direction. The entry is therefore not used until the worker has finished the whole
 * queue.
 *
 * These are the main kinds of packet that go to the worker although their session has flow entries:
 *
 * - A client's SYN, RST, URG, fragments, IP options, extension headers and ICMP. They change the session's state, or
 *   cannot be matched directly.
 * - Packets with TTL 1 or longer than the MTU, which need an ICMP error or fragmentation.
 * - With NAT, segments with unusual TCP options. The worker removes forged TOA options, and shifts SACK blocks after a
 *   PROXY header.
 * - Segments with distant sequence numbers, which may belong to another connection or be forged.
 * - Packets for an interface that might be unable to send redirected frames. The kernel would drop them without
 *   counting the drop.
 */
#ifndef HOLDFAST_FAST_LANE_H
#define HOLDFAST_FAST_LANE_H

#include "notices.h"
#include "offloads.h"
#include "ports.h"
#include "progress.h"

/* The fields of an entry's first word that exclude the common case of `forward_by`, or that select its family. */
#define UNCOMMON ((__u64)ACTION_MASK << ACTION_SHIFT | 0xffULL << PROXY_LEN_SHIFT | OPENING | TO_V6)

#define MIN_MTU_V6 1280
#define MAX_PADDED_LEN 50 /* a frame may be padded to the length of an IP packet of this size */

/*
 * The current packet's rewrite, except in the common case. The verifier does not track values in a map. It therefore
 * checks `apply` once, and not again for each path that leads to it.
 */
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct rewrite);
} rewrites SEC(".maps");

static __always_inline __u64 cached_now_ms(struct cpu_stats *cpu_stats)
{
	__u64 jiffies = bpf_jiffies64();

	if (cpu_stats->jiffies != jiffies) {
		cpu_stats->jiffies = jiffies;
		cpu_stats->now = bpf_ktime_get_ns() / 1000000;
		cpu_stats->now += !(__u32)cpu_stats->now; /* in a flow entry, 0 means "never" */
	}
	return cpu_stats->now;
}

/* The fast lane's result for a packet that it passes to the worker. */
struct pass_info {
	struct flow_entry *entry; /* the flow entry of its direction, if any */
	int needs_ticket;         /* set if its direction has a flow entry or may get one */
};

/*
 * Copies an entry's rewrite. Returns 0 if the entry has another key, or if it changed meanwhile. `word` is the entry's
 * first word.
 */
static __always_inline int read_rewrite(struct group *group, struct flow_entry *entry, __u64 word,
					struct ipv6_fields *ip, struct rewrite *r, const int is_v6, const int is_nat)
{
	__u32 difference = 0;

	r->source[3] = entry->new_source;
	r->destination[3] = entry->new_destination;
	r->ports = entry->new_ports;
	r->ip_delta = entry->ip_delta;
	r->l4_delta = entry->l4_delta;
	r->action = is_nat ? TRANSLATE : word >> ACTION_SHIFT & ACTION_MASK;
	r->to_v6 = is_nat ? is_v6 : (word & TO_V6) / TO_V6;
	r->from_backend = (word & FROM_BACKEND) / FROM_BACKEND;
	r->shift = is_nat ? 0 : (__u8)(word >> PROXY_LEN_SHIFT);
	r->splice = word >> SPLICE_SHIFT & SPLICE_MASK;
	r->splice_delta = entry->splice_delta;
	r->mss_cut = 0;
	if (is_v6 || r->to_v6) {
		struct extension *extension = entry_at(group, word >> EXTENSION_SHIFT);

		r->flow_label = extension->word >> FLOW_LABEL_SHIFT & 0xfffff;
#pragma unroll
		for (int i = 0; i < 3; i++) {
			r->source[i] = extension->new_addresses[i][0];
			r->destination[i] = extension->new_addresses[i][1];
			if (is_v6)
				difference |= (extension->addresses[i][0] ^ WORD32(ip->source + 2 * i)) |
					      (extension->addresses[i][1] ^ WORD32(ip->destination + 2 * i));
		}
	}
	order_accesses();
	return !difference && !((ONCE(entry->word) ^ word) & ~OPENING);
}

/* Whether the fast lane can give the packet a new IP header. The packet would grow by `added` bytes. */
static __always_inline int can_push(struct context *ctx, const struct packet *p, const struct rewrite *r, int added)
{
	/* Pass the packet to the worker if it needs trailing bytes removed, a payload checksum, or fragmentation. */
	if (frame_holds(ctx, (p->length > MAX_PADDED_LEN ? p->length : MAX_PADDED_LEN) + 1))
		return 0;
	/*
	 * Pass a merged packet to the worker if it would exceed 64 KiB, or if it needs GUE over IPv6. IPv6 requires an
	 * outer UDP checksum in each segment, and a BPF program cannot ask the kernel to compute those checksums.
	 */
	if (SHAPE(ctx, extra) && (p->length + added > 0xffff || (r->action == GUE && r->to_v6)))
		return 0;
	if (!r->to_v6)
		return 1;
	if (r->action == TRANSLATE && p->flags & FRAGMENTABLE && segment_len(ctx, p->length) + added > MIN_MTU_V6)
		return 0;
	return !(p->flags & NO_CHECKSUM) || (r->action != TRANSLATE && r->action != GUE);
}

/* Whether the worker has finished all earlier packets of an entry's direction. */
static __always_inline int is_in_order(struct context *ctx, struct flow_entry *entry)
{
	__u32 order = ONCE(entry->order), rx, sent;
	struct queue *queue;
	__u64 done;

	if (order == CLEAR)
		return 1;
	rx = queue_index(ctx);
	queue = bpf_map_lookup_elem(&queues, &rx);
	if (!queue)
		return 0;
	done = ONCE(queue->done);
	sent = ONCE(queue->sent);
	if (order == UNKNOWN) {
		/* This queue's worker may have parked a packet of a session that another worker has added to the fast lane. */
		if (done >> 32)
			return 0;
		order = (__u16)sent;
	}
	/*
	 * The entry stores only the low 16 bits of its last ticket, so a finished ticket may look unfinished. This is
	 * harmless: the packet is merely passed to the worker.
	 */
	if ((__u16)(sent - order) < (__s32)(sent - (__u32)done) && order / TICKETED <= MAX_IN_A_ROW)
		return 0;
	order_accesses(); /* the caller reads the time that the worker has recorded for those packets */
	ONCE(entry->order) = CLEAR;
	return 1;
}

static __always_inline void count_packets(struct cpu_stats *cpu_stats, __u32 slot_index, __u64 side, __u32 packets,
					  __u32 bytes)
{
	struct counter_slot *counter_slot = bpf_map_lookup_elem(&accounts, &slot_index);

	asm volatile("%0 &= 1" : "+r"(side));
	cpu_stats->packets[side] += packets;
	cpu_stats->bytes[side] += bytes;
	if (counter_slot) {
		counter_slot->from[side].packets += packets;
		counter_slot->from[side].bytes += bytes;
	}
}

/* Counts a packet's data for the access log. The addition is atomic, because a worker may forward the same flow. */
static __always_inline void count_payload(struct extension *extension, const struct packet *p, const int is_v6)
{
	__u64 bytes = p->length - IP_LEN(is_v6) - 8;

	if (p->protocol == TCP)
		bytes = p->seq_len - (p->flags & CLOSES) / CLOSES - (p->flags & ANSWERS) / ANSWERS;
	__sync_fetch_and_add(&extension->bytes, bytes);
}

/*
 * Forwards a packet using its flow entry. Returns -1 if the fast lane cannot forward the packet. `word` is the entry's
 * first word as the caller read it. `is_nat` is set for the common case: translation within one address family,
 * without a PROXY header, and outside of the handshakes. It is a compile-time constant, so that the compiler omits the
 * other cases from that path.
 */
static __always_inline int forward_by(struct context *ctx, struct pass_info *pass, struct group *group,
				      struct flow_entry *entry, __u64 word, struct link_fields *link,
				      struct packet *p, const struct flow_key *key, const int is_v6, const int is_nat)
{
	__u32 cpu = bpf_get_smp_processor_id(), index, slot_index, zero = 0;
	__u32 session_slot = is_nat ? 0 : ONCE(entry->session_slot), seen_ms;
	struct notice_ring *ring = 0;
	struct progress *progress = 0;
	struct control *control_block;
	struct cpu_stats *cpu_stats;
	struct egress egress;
	struct rewrite common = {}, *r = is_nat ? &common : bpf_map_lookup_elem(&rewrites, &zero);
	void *ip = link + 1;
	struct hop *hop;
	int added, result, events = 0;
	__u64 now;

	slot_index = cpu * COUNTER_SLOTS + entry->counter_slot;
	index = (word >> GENERATION_SHIFT & (GENERATIONS - 1)) * HOPS + (entry->hop & (HOPS - 1));
	if (!r || !has_key(entry, word, key) || !read_rewrite(group, entry, word, ip, r, is_v6, is_nat))
		return -1;
	hop = bpf_map_lookup_elem(&hops, &index);
	control_block = bpf_map_lookup_elem(&control, &zero);
	cpu_stats = bpf_map_lookup_elem(&tallies, &cpu);
	if (!hop || !control_block || !cpu_stats || is_for_other_mac(ctx, link))
		return -1;

	pass->entry = entry;
	now = cached_now_ms(cpu_stats);
	if (p->flags & NEEDS_WORKER || ONCE(control_block->lease) <= now ||
	    (word >> GENERATION_SHIFT & GENERATION_MASK) != ONCE(control_block->generation))
		return -1;
	/* Sessions record sequence numbers in the client's numbering. */
	if (!is_nat && p->flags & ANSWERS)
		r->shift = 0;
	p->seq += r->splice_delta & -r->from_backend;
	p->ack -= r->shift & -r->from_backend;
	if (!is_nat && (word & OPENING || p->flags & (CLOSES | ANSWERS) || (r->shift && !r->from_backend))) {
		progress = bpf_map_lookup_elem(&progress_cells, &session_slot);
		if (!progress)
			return -1;
		events = find_events(ctx, progress, p, r, word & OPENING, ONCE(entry->seq_ack), is_v6);
		if (events == TO_WORKER || (events && !(ring = find_ring(ctx, cpu, now))))
			return -1;
	} else if (p->protocol == TCP && !is_plain_segment(p, r, ONCE(entry->seq_ack))) {
		return -1;
	}
	added = growth(r->action, is_v6, r->to_v6);
	if (segment_len(ctx, p->length) + added > hop->mtu || (added && !can_push(ctx, p, r, added)))
		return -1;
	if (!choose_egress(ctx, hop->port, &egress) || !is_in_order(ctx, entry))
		return -1;

	if (p->protocol == TCP)
		ONCE(entry->seq_ack) = (__u64)p->ack << 32 | (p->seq + p->seq_len);
	/* This clock may be a tick behind the worker's. Setting the time back would make newer numbers look older. */
	seen_ms = ONCE(entry->seen_ms);
	if (seen_ms - (__u32)now > MAX_CLOCK_LEAD || !seen_ms)
		ONCE(entry->seen_ms) = now;
	/* Count before recording an event, because the daemon may log the session as soon as it sees a FIN. */
	if (word & COUNTS_BYTES)
		count_payload(entry_at(group, word >> EXTENSION_SHIFT), p, is_v6);
	if (ring) {
		record_events(progress, p, r->from_backend, events);
		write_notice(ring, (__u64)p->offer << 32 | session_slot);
	}

	barrier();
	if (ctx->hook == AT_TC)
		result = apply_with_offloads(ctx, r, p->length, p->protocol, is_v6);
	else
		result = apply(ctx, r, p->length, p->protocol, is_v6);
	if (result == NO_HEADROOM)
		return -1;
	link = frame_data(ctx);
	if (result != APPLIED || (void *)(link + 1) > frame_end(ctx))
		return count(DROPPED_UNSENT, drop_verdict(ctx));
	write_mac(link->macs, hop->head);
	write_mac(link->macs + 3, egress.mac);

	/* Count a merged packet as its separate segments, each with its own headers, as they appear on the wire. */
	count_packets(cpu_stats, slot_index, r->from_backend, 1 + SHAPE(ctx, extra),
		      LINK_LEN + added + p->length + SHAPE(ctx, extra) * (LINK_LEN + added + SHAPE(ctx, headers)));
	return send_frame(ctx, cpu_stats, egress.ifindex);
}

/* Forwards a packet of one address family, or returns -1 and fills in `pass`. */
static __always_inline int forward(struct context *ctx, struct pass_info *pass, const int is_v6)
{
	struct link_fields *link = frame_data(ctx);
	void *ip = link + 1, *l4 = ip + IP_LEN(is_v6), *end = frame_end(ctx);
	struct flow_entry *entry;
	struct packet p = {};
	struct flow_key key;
	struct group *group;
	__u32 hash, index;
	__u64 word;

	if (l4 + 8 > end || !parse(ctx, ip, end, &p, is_v6))
		return -1;
	key.source = WORD32(is_v6 ? ip + 20 : ip + 12);
	key.destination = WORD32(l4 - 4);
	key.ports = WORD32(l4);
	key.kind = LIVE | (p.protocol == UDP ? IS_UDP : 0) | (is_v6 ? IS_V6 : 0);
	pass->needs_ticket = 1;
	hash = flow_hash(is_v6 ? hash_prefixes(ip) : 0, &key, p.protocol);
	index = scale_hash(hash, setup.groups);
	group = bpf_map_lookup_elem(&lines, &index);
	if (!group)
		return -1;
	index = find_entry(group, hash, &key);
	if (index >= GROUP)
		return -1;
	entry = entry_at(group, index);

	word = ONCE(entry->word);
	/*
	 * Prefetch the next entry, which usually holds this entry's IPv6 extension. The exact position is in `word`,
	 * but using it would mean waiting for that load. With a fixed position, the processor can speculatively fetch
	 * both cache lines at once.
	 */
	if (word & (IS_V6 | TO_V6))
		(void)*(volatile __u64 *)entry_at(group, index + 1);
	order_accesses();
	if (!(((word & UNCOMMON) ^ (is_v6 ? TO_V6 : 0)) | (p.flags & (CLOSES | ANSWERS))))
		return forward_by(ctx, pass, group, entry, word, link, &p, &key, is_v6, 1);
	return forward_by(ctx, pass, group, entry, word, link, &p, &key, is_v6, 0);
}

/* Forwards a packet, or returns -1 and fills in `pass`. */
static __always_inline int fast_lane(struct context *ctx, struct pass_info *pass)
{
	struct link_fields *link = frame_data(ctx);

	if (!setup.enabled || (void *)(link + 1) > frame_end(ctx))
		return -1;
	if (link->type == hf_htons(ETHERTYPE_IPV4))
		return forward(ctx, pass, 0);
	return link->type == hf_htons(ETHERTYPE_IPV6) ? forward(ctx, pass, 1) : -1;
}

#endif
