/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Many kernels put a hop-by-hop header into a merged IPv6 packet of more than 64 KiB (BIG TCP), and remove it when they
 * segment the packet. A worker forwards the segments, in order with the other packets of their flow.
 *
 * Workers also forward packets above 64 KiB that enter a tunnel or change their address family.
 */
#ifndef HOLDFAST_JUMBO_H
#define HOLDFAST_JUMBO_H

#include "classify.h"
#include "fast_lane.h"

#define JUMBO_LEN (IP_LEN(1) + 8)

/* If an IPv6 packet is a TCP segment with that header, corrects `ctx->shape`, and fills in `pass`. */
static __always_inline void inspect_jumbo(struct context *ctx, struct pass_info *pass)
{
	struct flow_key key;
	struct group *group;
	__u32 hash, index;
	__u8 *ip;

	if (!pull(ctx, JUMBO_LEN + 20, (void **)&ip) || ((struct ipv6_fields *)ip)->protocol != HOP_BY_HOP ||
	    ip[IP_LEN(1)] != TCP || ip[IP_LEN(1) + 1])
		return;
	key = (struct flow_key){ WORD32(ip + 20), WORD32(ip + IP_LEN(1) - 4), WORD32(ip + JUMBO_LEN), LIVE | IS_V6 };
	hash = flow_hash(hash_prefixes((void *)ip), &key, TCP);
	set_shape(ctx, hash, JUMBO_LEN + (((struct tcp_fields *)(ip + JUMBO_LEN))->offset >> 4) * 4);
	if (!setup.enabled)
		return;
	pass->needs_ticket = 1;
	group = bpf_map_lookup_elem(&lines, &(__u32){ scale_hash(hash, setup.groups) });
	if (group && (index = find_entry(group, hash, &key)) < GROUP)
		pass->entry = entry_at(group, index);
}

#endif
