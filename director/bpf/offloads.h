/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Handles the effects of offloads at tc. A packet there may be spread over several buffers, consist of many merged
 * segments, or have an unfinished checksum.
 *
 * MTU checks and counters apply to the individual segments of a merged packet. The kernel updates checksums, because
 * only it knows whether they are unfinished. Plain veth devices verify no checksums, so tests detect wrong checksums
 * only if they disable checksum offload towards the receivers.
 */
#ifndef HOLDFAST_OFFLOADS_H
#define HOLDFAST_OFFLOADS_H

#include "flow_table.h"
#include "rewrite.h"

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct shape);
} shapes SEC(".maps");

/* Makes the first bytes of the IP packet accessible through `ip`. Fails if the frame is shorter. */
static __always_inline int pull(struct context *ctx, __u64 length, void **ip)
{
	if (frame_data(ctx) + LINK_LEN + length > frame_end(ctx))
		bpf_skb_pull_data(ctx->skb, LINK_LEN + length);
	*ip = frame_data(ctx) + LINK_LEN;
	return *ip + length <= frame_end(ctx);
}

static __always_inline void set_shape(struct context *ctx, __u32 hash, __u32 headers)
{
	/* Compute the number of segments, because the kernel's count is 0 in packets from a virtual machine. */
	__u32 size = FIELD(ctx->skb, gso_size), payload = FIELD(ctx->skb, len) - LINK_LEN - headers;

	ctx->shape->headers = headers;
	ctx->shape->bucket = hash % BUCKETS;
	ctx->shape->extra = size && (__s32)payload > 0 ? (payload - 1) / size : 0;
}

/* Makes the headers accessible, and fills in `ctx->shape`. Fragments are hashed without ports, as cards do. */
static __always_inline void inspect(struct context *ctx, const int is_v6)
{
	__u32 protocol, headers = 0;
	struct flow_key key;
	struct ipv4_fields *ipv4;
	__u64 prefixes;
	void *ip;

	ctx->shape->bucket = ctx->shape->extra = 0;
	if (!pull(ctx, IP_LEN(is_v6), &ip))
		return;
	ipv4 = ip;
	protocol = is_v6 ? ((struct ipv6_fields *)ip)->protocol : ipv4->protocol;
	if (!is_v6 && (ipv4->version_ihl != 0x45 || ipv4->fragment & hf_htons(0x3fff)))
		protocol = 0;
	key = (struct flow_key){ WORD32(is_v6 ? ip + 20 : ip + 12), WORD32(ip + IP_LEN(is_v6) - 4) };
	prefixes = is_v6 ? hash_prefixes(ip) : 0;
	if (protocol == UDP && pull(ctx, IP_LEN(is_v6) + 8, &ip)) {
		key.ports = WORD32(ip + IP_LEN(is_v6));
		headers = IP_LEN(is_v6) + 8;
	} else if (protocol == TCP && pull(ctx, IP_LEN(is_v6) + 20, &ip)) {
		key.ports = WORD32(ip + IP_LEN(is_v6));
		headers = IP_LEN(is_v6) + (((struct tcp_fields *)(ip + IP_LEN(is_v6)))->offset >> 4) * 4;
		/*
		 * Without CAP_PERFMON, the verifier permits only constant offsets. The bounds check therefore uses the
		 * maximum length of a TCP header instead of the actual length.
		 */
		if (headers > IP_LEN(is_v6) + 20 && ip + IP_LEN(is_v6) + 60 > frame_end(ctx))
			bpf_skb_pull_data(ctx->skb, LINK_LEN + headers);
	}
	set_shape(ctx, flow_hash(prefixes, &key, headers ? protocol : 0), headers);
}

/* The sum of the first `length` bytes of the IP packet. */
static __always_inline __u64 sum_headers(struct context *ctx, __u64 length)
{
	struct shape *shape = ctx->shape;
	__u64 last = length - 1;

	asm volatile("" : "+r"(last));
	__builtin_memset(shape->new_headers, 0, sizeof(shape->new_headers));
	if (last < sizeof(shape->new_headers))
		bpf_skb_load_bytes(ctx->skb, LINK_LEN, shape->new_headers, last + 1);
	return sum_words(shape->new_headers, sizeof(shape->new_headers) / 4);
}

/*
 * Like `apply`, for a packet at tc.
 *
 * `apply` assumes that the transport checksum is finished. With checksum offload it may be unfinished: it then covers
 * only the pseudo header and is not inverted. Only the kernel knows which kind a packet has. This function therefore
 * restores the old checksum after `apply`, and lets the kernel update it in two steps: for the pseudo header, and for
 * the other fields.
 *
 * Some network cards report the sum of the whole packet (CHECKSUM_COMPLETE). Such a packet has a finished transport
 * checksum. This function then updates the reported sum instead, because a receiver on this machine relies on that sum.
 */
static __always_inline int apply_with_offloads(struct context *ctx, const struct rewrite *r, __u32 length, __u8 protocol,
					       const int is_v6)
{
	__s64 reported = bpf_csum_update(ctx->skb, 0);
	void *ip = frame_data(ctx) + LINK_LEN, *l4 = ip + IP_LEN(is_v6), *end = frame_end(ctx);
	struct shape *shape = ctx->shape;
	__u16 rest, *field;
	__u64 at, flags;
	int result;

	if (l4 + 8 > end)
		return DAMAGED;
	shape->old_checksum = ONCE(((struct udp_fields *)l4)->checksum);
	if (is_segment(protocol, l4, end))
		shape->old_checksum = ONCE(((struct tcp_fields *)l4)->checksum);
	/*
	 * Compute how much the rewrite adds to the pseudo header's sum. The updated transport checksum compensates for
	 * that change, so the sum of the segment or datagram decreases by the same amount.
	 */
	shape->pseudo_delta = 0;
	if (r->action == TRANSLATE)
		shape->pseudo_delta = fold_checksum((__u64)WORD32(l4) + (__u32)~r->ports +
						    (protocol == TCP || shape->old_checksum ? r->l4_delta : 0));
	shape->whole_sum = 0;
	if (reported >= 0)
		shape->whole_sum = reported + (__u32)~fold_checksum(sum_words(ip, IP_LEN(is_v6) / 4) + shape->pseudo_delta);

	result = apply(ctx, r, length, protocol, is_v6);
	if (result != APPLIED)
		return result;
	if (shape->whole_sum) {
		shape->whole_sum += sum_headers(ctx, IP_LEN(is_v6) + growth(r->action, is_v6, r->to_v6));
		bpf_csum_update(ctx->skb, fold_checksum(shape->whole_sum + (__u32)~bpf_csum_update(ctx->skb, 0)));
		return APPLIED;
	}
	if (r->action != TRANSLATE)
		return APPLIED;
	at = LINK_LEN + IP_LEN(r->to_v6) + (protocol == UDP ? 6 : 16);
	flags = protocol == UDP ? BPF_F_MARK_MANGLED_0 : 0;
	field = frame_data(ctx) + at;
	asm volatile("" : "+r"(field));
	if ((void *)(field + 1) > frame_end(ctx))
		return DAMAGED;
	rest = fold_checksum((__u64)(__u16)~*field + shape->old_checksum + (__u16)~shape->pseudo_delta);
	*field = shape->old_checksum;
	if (bpf_l4_csum_replace(ctx->skb, at, 0, shape->pseudo_delta, flags | BPF_F_PSEUDO_HDR) ||
	    bpf_l4_csum_replace(ctx->skb, at, 0, rest, flags))
		return DAMAGED;
	return APPLIED;
}

#endif
