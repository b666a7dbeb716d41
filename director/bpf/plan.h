/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * A plan lists the listeners whose packets the program handles without a session, and their backends. There is one for
 * SYNs (syn_defence.h), and one for UDP requests (requests.h).
 */
#ifndef HOLDFAST_PLAN_H
#define HOLDFAST_PLAN_H

#include "fast_lane.h"
#include "siphash.h"

/* These definitions are mirrored by director/src/steering/plan.rs. */
#define PLAN_LISTENERS 1024
#define PLAN_TARGETS 4096
#define PLAN_SLOTS 524288
#define PLAN_PAGES 16384

#define WORD64(at) (*(__u64 *)(at))

struct plan_listener {
	__u32 id;
	__u32 offer;      /* for cookies: the window (high half) and the MSS */
	__u32 slots;      /* the size of its table of targets; 0: the listener issues cookies */
	__u32 first_slot;
	__u32 first_target;
	__u32 port_mask;  /* the bits of the client's port that are hashed */
	/* For requests: */
	__u8 kind;
	__u8 has_lists;
	__u8 rotates;     /* the targets take turns, and no hash selects them */
	__u8 unused;
	__u16 turn_slot;  /* the counter slot that holds the turn */
	__u16 reply_mtu;  /* the smallest MTU towards any client */
};

/* A backend of one listener. */
struct plan_target {
	struct hop hop;
	__u32 source[4], destination[4]; /* `source` is a LIP */
	__u32 backend;
	__u16 port; /* 0: the port that the client used */
	__u16 counter_slot;
	__u32 action, to_v6;
};

struct plan {
	__u64 version; /* 0 while the plan is empty or being written; read before and after the other fields */
	__u64 cookie_key[2];
	__u64 key_bit; /* the bit of a cookie that selects this key */
	__u64 hash_key[2];
	struct plan_listener listeners[PLAN_LISTENERS];
	struct plan_target targets[PLAN_TARGETS];
	__u16 slots[PLAN_SLOTS];
};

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

#define PLAN(name, pages)                                \
	SHARED(name, 1, struct plan);                    \
	struct {                                         \
		__uint(type, BPF_MAP_TYPE_HASH);         \
		__uint(map_flags, BPF_F_NO_PREALLOC);    \
		__uint(max_entries, PLAN_PAGES);         \
		__type(key, struct page_key);            \
		__type(value, struct port_page);         \
	} pages SEC(".maps")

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

static __always_inline __u16 checksum_delta(__u64 old, __u64 new)
{
	return fold_checksum((__u16)~fold_checksum(old) + new);
}

/* Whether the IP header can be handled without the worker, and has a unicast source address. */
static __always_inline int is_plain_header(void *ip, const int protocol, const int is_v6)
{
	struct ipv4_fields *ipv4 = ip;
	struct ipv6_fields *ipv6 = ip;
	__u8 first = *(__u8 *)(is_v6 ? ipv6->source : ipv4->source);

	if (is_v6)
		return ipv6->protocol == protocol && ipv6->hop_limit > 1 && first < 0xfe && WORD64(ipv6->source) &&
		       WORD64(ipv6->destination);
	return ipv4->version_ihl == 0x45 && !(ipv4->fragment & hf_htons(0x3fff)) && ipv4->ttl > 1 &&
	       header_sum(ipv4) == 0xffff && first && first != 127 && first < 224;
}

/* The index of the listener to which a packet is addressed, or at least PLAN_LISTENERS. `port` is as in the packet. */
static __always_inline __u32 find_listener(void *pages, void *ip, __u16 port, const int is_v6)
{
	struct page_key key __attribute__((aligned(8)));
	struct port_page *page;

	WORD64(key.vip) = address_half(ip, 1, 0, is_v6);
	WORD64(key.vip + 2) = address_half(ip, 1, 1, is_v6);
	key.high_byte = hf_htons(port) >> 8;
	page = bpf_map_lookup_elem(pages, &key);
	return page ? *ELEMENT(page->listeners, hf_htons(port)) : PLAN_LISTENERS;
}

/* Mirrors `Maglev::hash` in director/src/tables/maglev.rs. */
static __always_inline __u64 maglev_hash(const __u64 *key, void *ip, __u64 port, __u64 protocol, const int is_v6)
{
	__u64 first = address_half(ip, 0, 0, is_v6), second = address_half(ip, 0, 1, is_v6);
	struct siphash hash = sip_start(key);

	sip_add(&hash, first << 8 | 1, 1);
	sip_add(&hash, second << 8 | first >> 56, 1);
	sip_add(&hash, 21ULL << 56 | port << 16 | protocol << 8 | second >> 56, 1);
	return sip_finish(&hash, 3);
}

/* The target that a hash or a turn selects. */
static __always_inline const struct plan_target *find_target(struct plan *plan, const struct plan_listener *listener,
							     __u64 number)
{
	__u32 index = *ELEMENT(plan->slots, listener->first_slot + number % listener->slots);

	return ELEMENT(plan->targets, listener->first_target + index);
}

/* Whether the plan is unchanged since its version was read. If so, all values read from it are consistent. */
static __always_inline int is_plan_unchanged(struct plan *plan, __u64 version)
{
	order_accesses();
	return ONCE(plan->version) == version;
}

#endif
