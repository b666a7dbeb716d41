/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Recognizes the SYNs that are handled without creating a session. syn_cookie.h answers them, and syn_hash.h forwards
 * them. A SYN that this code cannot handle is passed to the worker, which applies the same defence. This code runs
 * only if the fast lane is enabled.
 */
#ifndef HOLDFAST_SYN_DEFENCE_H
#define HOLDFAST_SYN_DEFENCE_H

#include "plan.h"

PLAN(syn_plan, syn_pages);
SHARED(syn_counts, PLAN_LISTENERS, __u64); /* resized to PLAN_LISTENERS per CPU */

/* A valid SYN without data, for a listener of the plan. */
struct syn {
	struct plan *plan;
	struct plan_listener *listener;
	struct cpu_stats *cpu_stats;
	__u64 *count;
	__u64 version;
};

static __always_inline __u64 pseudo_header_sum(void *ip, __u32 tcp_len, const int is_v6)
{
	return address_sum(ip, 0, is_v6) + address_sum(ip, 1, is_v6) + hf_htons(TCP + tcp_len);
}

/* Whether a segment is complete, has no data, and has the right checksum. */
static __always_inline int is_intact(void *ip, void *end, const int is_v6)
{
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u32 words = tcp->offset >> 4, *word = (void *)tcp;
	__u64 sum = pseudo_header_sum(ip, words * 4, is_v6) + sum_words(tcp, 5);

	if (words < 5 || packet_len(ip, is_v6) != IP_LEN(is_v6) + words * 4)
		return 0;
	for (__u64 i = 5; i < words; i++) {
		if ((void *)(word + i + 1) > end)
			return 0;
		sum += word[i];
	}
	return fold_checksum(sum) == 0xffff;
}

/* Whether a TCP packet for a VIP is a SYN that the program may handle. If so, fills in `syn`. */
static __always_inline int recognize_syn(struct context *ctx, struct syn *syn, const int is_v6)
{
	void *ip = frame_data(ctx) + LINK_LEN, *end = frame_end(ctx);
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u32 zero = 0, cpu, index;
	struct control *control_block;

	syn->plan = bpf_map_lookup_elem(&syn_plan, &zero);
	if (!syn->plan)
		return 0;
	syn->version = ONCE(syn->plan->version);
	if (!syn->version || (void *)(tcp + 1) > end || (tcp->flags & (SYN | ACK | RST | FIN)) != SYN)
		return 0;
	order_accesses();
	index = find_listener(&syn_pages, ip, tcp->ports[1], is_v6);
	if (index >= PLAN_LISTENERS || !is_plain_header(ip, TCP, is_v6) || !is_intact(ip, end, is_v6))
		return 0;
	syn->listener = ELEMENT(syn->plan->listeners, index);
	cpu = bpf_get_smp_processor_id();
	index += cpu * PLAN_LISTENERS;
	syn->count = bpf_map_lookup_elem(&syn_counts, &index);
	if (!syn->count)
		return 0;
	syn->cpu_stats = bpf_map_lookup_elem(&tallies, &cpu);
	if (!syn->cpu_stats)
		return 0;
	control_block = bpf_map_lookup_elem(&control, &zero);
	return control_block && cached_now_ms(syn->cpu_stats) < ONCE(control_block->lease);
}

#define NOTES_PER_GROUP 4

/* Forwarded SYNs and known clients (director/src/fast_lane/syns.rs). Resized with the flow table. */
SHARED(syn_notes, NOTES_PER_GROUP, __u64);

static __always_inline __u64 *note_cell(__u64 fingerprint)
{
	__u32 index = scale_hash(fingerprint >> 32, setup.groups * NOTES_PER_GROUP);

	return bpf_map_lookup_elem(&syn_notes, &index);
}

/* Whether a flow entry exists for a SYN's addresses and ports. Only a worker can replace that entry's session. */
static __always_inline int has_flow_entry(void *ip, const int is_v6)
{
	void *l4 = ip + IP_LEN(is_v6);
	struct flow_key key = { .source = WORD32(is_v6 ? ip + 20 : ip + 12),
				.destination = WORD32(l4 - 4),
				.ports = WORD32(l4),
				.kind = LIVE | (is_v6 ? IS_V6 : 0) };
	__u32 hash = flow_hash(is_v6 ? hash_prefixes(ip) : 0, &key, TCP), index = scale_hash(hash, setup.groups);
	struct group *group = bpf_map_lookup_elem(&lines, &index);

	return group && find_entry(group, hash, &key) < GROUP;
}

/* Counts a SYN, and sends its frame. */
static __always_inline int finish_syn(struct context *ctx, const struct syn *syn, __u32 ifindex)
{
	*syn->count += 1;
	return send_frame(ctx, syn->cpu_stats, ifindex);
}

#endif
