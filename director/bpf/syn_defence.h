/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Recognizes the SYNs that are handled without creating a session. syn_cookie.h answers them, and syn_hash.h forwards
 * them. A SYN that this code cannot handle is passed to the worker, which applies the same defence. This code runs
 * only if the fast lane is enabled.
 */
#ifndef HOLDFAST_SYN_DEFENCE_H
#define HOLDFAST_SYN_DEFENCE_H

#include "fast_lane.h"
#include "siphash.h"

/* These definitions are mirrored by director/src/steering/syn_plan.rs. */
#define SYN_LISTENERS 1024
#define SYN_TARGETS 4096
#define SYN_SLOTS 524288
#define SYN_PAGES 16384

#define WORD64(at) (*(__u64 *)(at))

struct syn_listener {
	__u32 id;
	__u32 offer;      /* for cookies: the window (high half) and the MSS */
	__u32 slots;      /* the size of the Maglev table; 0: the listener issues cookies */
	__u32 first_slot;
	__u32 first_target;
	__u32 port_mask;  /* the bits of the client's port that are hashed */
};

/* A backend of one listener. */
struct syn_target {
	struct hop hop;
	__u32 source[4], destination[4]; /* `source` is that of a tunnel */
	__u32 backend;
	__u16 port; /* 0: the port that the client used */
	__u16 counter_slot;
	__u32 action, to_v6;
};

struct syn_plan {
	__u64 version; /* 0 while the plan is empty or being written; read before and after the other fields */
	__u64 cookie_key[2];
	__u64 key_bit; /* the bit of a cookie that selects this key */
	__u64 hash_key[2];
	struct syn_listener listeners[SYN_LISTENERS];
	struct syn_target targets[SYN_TARGETS];
	__u16 slots[SYN_SLOTS];
};

SHARED(syn_plan, 1, struct syn_plan);
SHARED(syn_counts, SYN_LISTENERS, __u64); /* resized to SYN_LISTENERS per CPU */

/*
 * A page maps 256 consecutive ports of a VIP to their listeners. One lookup therefore finds a listener, whether it has
 * a single port or a range.
 */
struct page_key {
	__u32 vip[4];
	__u32 high_byte;
};

struct port_page {
	__u16 listeners[256]; /* an index into the plan, or a greater number */
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, SYN_PAGES);
	__type(key, struct page_key);
	__type(value, struct port_page);
} syn_pages SEC(".maps");

/* A valid SYN without data, for a listener of the plan. */
struct syn {
	struct syn_plan *plan;
	struct syn_listener *listener;
	struct cpu_stats *cpu_stats;
	__u64 *count;
	__u64 version;
};

/* The length of the IP packet. */
static __always_inline __u32 packet_len(void *ip, const int is_v6)
{
	return is_v6 ? hf_htons(ONCE(((struct ipv6_fields *)ip)->payload_length)) + 40 :
		       hf_htons(ONCE(((struct ipv4_fields *)ip)->length));
}

/*
 * Returns 64 bits of the source address (`which` = 0) or the destination address (`which` = 1). An IPv4 address is
 * treated as an IPv4-mapped IPv6 address.
 */
static __always_inline __u64 address_half(void *ip, const int which, const int half, const int is_v6)
{
	if (is_v6)
		return WORD64(ip + 8 + 16 * which + 8 * half);
	return half ? (__u64)WORD32(ip + 12 + 4 * which) << 32 | 0xffff0000 : 0;
}

/* The sum of the words of the source address (`which` = 0) or the destination address (`which` = 1). */
static __always_inline __u64 address_sum(void *ip, const int which, const int is_v6)
{
	return is_v6 ? sum_words(ip + 8 + 16 * which, 4) : WORD32(ip + 12 + 4 * which);
}

static __always_inline __u64 pseudo_header_sum(void *ip, __u32 tcp_len, const int is_v6)
{
	return address_sum(ip, 0, is_v6) + address_sum(ip, 1, is_v6) + hf_htons(TCP + tcp_len);
}

/* Whether the IP header can be handled without the worker, and has a unicast source address. */
static __always_inline int is_plain_header(void *ip, const int is_v6)
{
	struct ipv4_fields *ipv4 = ip;
	struct ipv6_fields *ipv6 = ip;
	__u8 first = *(__u8 *)(is_v6 ? ipv6->source : ipv4->source);

	if (is_v6)
		return ipv6->protocol == TCP && ipv6->hop_limit > 1 && first < 0xfe && WORD64(ipv6->source) &&
		       WORD64(ipv6->destination);
	return ipv4->version_ihl == 0x45 && !(ipv4->fragment & hf_htons(0x3fff)) && ipv4->ttl > 1 &&
	       header_sum(ipv4) == 0xffff && first && first != 127 && first < 224;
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
	struct page_key key __attribute__((aligned(8)));
	struct tcp_fields *tcp = ip + IP_LEN(is_v6);
	__u32 zero = 0, cpu, index;
	struct control *control_block;
	struct port_page *page;

	syn->plan = bpf_map_lookup_elem(&syn_plan, &zero);
	if (!syn->plan)
		return 0;
	syn->version = ONCE(syn->plan->version);
	if (!syn->version || (void *)(tcp + 1) > end || (tcp->flags & (SYN | ACK | RST | FIN)) != SYN)
		return 0;
	order_accesses();
	WORD64(key.vip) = address_half(ip, 1, 0, is_v6);
	WORD64(key.vip + 2) = address_half(ip, 1, 1, is_v6);
	key.high_byte = hf_htons(tcp->ports[1]) >> 8;
	page = bpf_map_lookup_elem(&syn_pages, &key);
	if (!page)
		return 0;
	index = *ELEMENT(page->listeners, hf_htons(tcp->ports[1]));
	if (index >= SYN_LISTENERS || !is_plain_header(ip, is_v6) || !is_intact(ip, end, is_v6))
		return 0;
	syn->listener = ELEMENT(syn->plan->listeners, index);
	cpu = bpf_get_smp_processor_id();
	index += cpu * SYN_LISTENERS;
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

/* Mirrors `Maglev::hash` in director/src/tables/maglev.rs. */
static __always_inline __u64 maglev_hash(const __u64 *key, void *ip, __u64 port, const int is_v6)
{
	__u64 first = address_half(ip, 0, 0, is_v6), second = address_half(ip, 0, 1, is_v6);
	struct siphash hash = sip_start(key);

	sip_add(&hash, first << 8 | 1, 1);
	sip_add(&hash, second << 8 | first >> 56, 1);
	sip_add(&hash, 21ULL << 56 | port << 16 | TCP << 8 | second >> 56, 1);
	return sip_finish(&hash, 3);
}

static __always_inline __u64 *note_cell(__u64 fingerprint)
{
	__u32 index = fingerprint >> 32 & ((setup.mask + 1) * NOTES_PER_GROUP - 1);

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
	__u32 hash = flow_hash(is_v6 ? hash_prefixes(ip) : 0, &key, TCP), index = hash >> 4 & setup.mask;
	struct group *group = bpf_map_lookup_elem(&lines, &index);

	return group && find_entry(group, hash, &key) < GROUP;
}

/* Whether the plan is unchanged since `syn->version` was read. If so, all values read from it are consistent. */
static __always_inline int is_plan_unchanged(const struct syn *syn)
{
	order_accesses();
	return ONCE(syn->plan->version) == syn->version;
}

/* Counts a SYN, and sends its frame. */
static __always_inline int finish_syn(struct context *ctx, const struct syn *syn, __u32 ifindex)
{
	*syn->count += 1;
	return send_frame(ctx, syn->cpu_stats, ifindex);
}

#endif
