/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Forwards a SYN to the backend that its hash selects, without a session. This is the counterpart of
 * director/src/core/admission/hashed_syn.rs, and a test compares the two.
 */
#ifndef HOLDFAST_SYN_HASH_H
#define HOLDFAST_SYN_HASH_H

#include "syn_defence.h"

#define GUE_PORT 6080

/* Mirrors `source_port` in director/src/rewrite/tunnel.rs. */
static __always_inline __u16 tunnel_port(void *ip, struct tcp_fields *tcp, const int is_v6)
{
	__u16 source = hf_htons(fold_checksum(address_sum(ip, 0, is_v6)));

	return 0xc000 | ((source << 5 | source >> 11) ^ fold_checksum(address_sum(ip, 1, is_v6)) ^
			 hf_htons(tcp->ports[0] ^ tcp->ports[1]));
}

/* Mirrors `flow_label` in director/src/rewrite/tunnel.rs. */
static __always_inline __u32 tunnel_label(void *ip, struct tcp_fields *tcp, const int is_v6)
{
	__u64 hash = 0;

#pragma unroll
	for (int i = 0; i < 5; i++) {
		__u64 word = i < 4 ? __builtin_bswap64(address_half(ip, i / 2, i % 2, is_v6)) :
				     (__u64)hf_htonl(WORD32(tcp)) << 8 | TCP;

		hash = (rotate_left(hash, 32) ^ word) * 0x9e3779b97f4a7c15ULL;
	}
	return hash >> 44 ?: 1;
}

/*
 * Mirrors `Rewrite::compile` in director/src/rewrite/compile.rs. IPv4 addresses can be summed in their mapped form,
 * because the prefix ::ffff does not change a one's complement sum.
 */
static __always_inline void compile_rewrite(struct rewrite *r, const struct plan_target *target, void *ip, const int is_v6)
{
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u64 vip = address_sum(ip, 1, is_v6), new = sum_words(target->destination, 4);

	r->action = target->action;
	r->to_v6 = is_v6;
	__builtin_memcpy(r->destination, target->destination, 16);
	if (r->action == TRANSLATE) {
		__u32 port = hf_htons(target->port) ?: tcp->ports[1];

#pragma unroll
		for (int i = 0; i < 4; i++)
			r->source[i] = WORD32(is_v6 ? ip + 8 + 4 * i : ip + 12);
		r->ports = port << 16 | tcp->ports[0];
		r->ip_delta = checksum_delta(vip, new + TTL_DELTA);
		r->l4_delta = checksum_delta(vip + tcp->ports[1], new + port);
	} else if (r->action != KEEP) {
		__u64 inner = (is_v6 ? 0 : address_sum(ip, 0, is_v6) + vip) + hf_htons(TCP);
		__u8 protocol = r->action == GUE ? UDP : r->action == GRE ? 47 : is_v6 ? 41 : 4;

		r->to_v6 = target->to_v6;
		__builtin_memcpy(r->source, target->source, 16);
		new += sum_words(target->source, 4);
		r->ports = r->action == GUE ? hf_htonl((__u32)tunnel_port(ip, tcp, is_v6) << 16 | GUE_PORT) :
					      hf_htonl(is_v6 ? ETHERTYPE_IPV6 : ETHERTYPE_IPV4);
		r->ip_delta = fold_checksum(new + hf_htons(0x4500 + protocol));
		r->l4_delta = checksum_delta(inner, new + hf_htons(UDP) + r->ports);
		r->flow_label = tunnel_label(ip, tcp, is_v6);
	}
}

/* Forwards a SYN, or returns -1 and leaves the frame unchanged. */
static __always_inline int forward_syn(struct context *ctx, const struct syn *syn, const int is_v6)
{
	const struct plan_listener *listener = syn->listener;
	void *ip = frame_data(ctx) + LINK_LEN;
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u32 length, new_length, counter_slot;
	const struct plan_target *target;
	__u64 hash, note, *cell;
	struct link_fields *link;
	struct rewrite r = {};
	struct egress egress;
	struct hop hop;
	int result;

	if ((void *)(tcp + 1) > frame_end(ctx) || has_flow_entry(ip, is_v6))
		return -1;
	length = packet_len(ip, is_v6);
	if (frame_holds(ctx, length + 1) && frame_holds(ctx, MAX_PADDED_LEN + 1))
		return -1;
	hash = maglev_hash(syn->plan->hash_key, ip, hf_htons(tcp->ports[0]) & listener->port_mask, TCP, is_v6);
	target = find_target(syn->plan, listener, hash);
	/*
	 * Pass the SYN to the worker if it may come from the selected backend itself, because with dnat the worker must
	 * choose another backend. Only the last 32 bits of the addresses are compared.
	 */
	if (WORD32(is_v6 ? ip + 20 : ip + 12) == target->destination[3])
		return -1;

	hash = mix_hash(mix_hash(hash ^ __builtin_bswap64(WORD64(tcp))) ^ listener->id);
	note = hash << 32 | target->backend;
	cell = note_cell(hash);
	if (!cell)
		return -1;
	hop = target->hop;
	counter_slot = target->counter_slot;
	compile_rewrite(&r, target, ip, is_v6);
	new_length = length + growth(r.action, is_v6, r.to_v6);
	if (new_length > hop.mtu || !choose_egress(ctx, hop.port, &egress) || !is_plan_unchanged(syn->plan, syn->version))
		return -1;
	ONCE(*cell) = note;

	result = apply(ctx, &r, length, TCP, is_v6);
	if (result == NO_HEADROOM)
		return -1;
	link = frame_data(ctx);
	if (result != APPLIED || (void *)(link + 1) > frame_end(ctx))
		return count(DROPPED_UNSENT, XDP_DROP);
	write_mac(link->macs, hop.head);
	write_mac(link->macs + 3, egress.mac);
	count_packets(syn->cpu_stats, bpf_get_smp_processor_id() * COUNTER_SLOTS + counter_slot, 0, 1, new_length + LINK_LEN);
	return finish_syn(ctx, syn, egress.ifindex);
}

#endif
