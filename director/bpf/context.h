/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Gives the shared code access to a frame at any hook. All functions are inlined and the hook is a constant in each
 * program, so a program contains only the code for its own hook.
 */
#ifndef HOLDFAST_CONTEXT_H
#define HOLDFAST_CONTEXT_H

#include "helpers.h"

#define TC_ACT_UNSPEC -1
#define TC_ACT_SHOT 2

/* The parameters that the daemon sets when the program is loaded. */
struct setup {
	__u32 key[4];           /* hash key; needed because clients choose the hashed values */
	__u32 groups;           /* number of groups of flow entries */
	__u32 max_ticket_frame; /* length of the longest frame that has room for a ticket */
	__u32 enabled;          /* 0: the fast lane is disabled, and needs no kernel features */
	__u32 interfaces;       /* number of data interfaces */
	__u32 pair;             /* index of the kernel's end of the private pair */
	__u32 workers;
	__u32 copies_headers;   /* 1: a helper reads the headers at XDP, as the verifier requires without CAP_PERFMON */
	__u32 translates_vips;  /* 1: this machine can be a `dsr-l2` backend (direct.h) */
};
const volatile struct setup setup = {};

enum hook {
	AT_XDP,      /* in the driver of a data interface */
	AT_TC,       /* at the ingress of a data interface, where a packet may stand for many segments (GRO, GSO) */
	BEHIND_PAIR, /* XDP at the workers' end of the private pair */
};

/* The current packet's properties at tc. They are kept in a map, so that the verifier does not track each value. */
struct shape {
	__u32 bucket;  /* a hash of the flow, which takes the place of a receive queue */
	__u32 headers; /* the length of the IP and transport headers */
	__u32 extra;   /* the number of segments after the first */
	/* For `apply_with_offloads`: */
	__u16 old_checksum, pseudo_delta;
	__u64 whole_sum;
	__u32 new_headers[22]; /* at most IPv6 in GUE over IPv6 */
};

#define SHAPE(ctx, field) ((ctx)->hook == AT_TC ? ONCE((ctx)->shape->field) : 0)

struct context {
	enum hook hook;
	struct xdp_md *xdp;
	struct __sk_buff *skb;
	__u64 port; /* the receiving interface's value in `port_of_index` */
	struct shape *shape; /* only at tc */
};

/*
 * Reads a field of the kernel's context. The load is in assembly, because the compiler may otherwise compute the field's
 * address first, and the verifier rejects a load through such a pointer.
 */
#define FIELD(of, field)                                                                   \
	({                                                                                 \
		__u64 value;                                                               \
		asm volatile("%0 = *(u32 *)(%1 + %2)"                                      \
			     : "=r"(value)                                                 \
			     : "r"(of), "i"(__builtin_offsetof(typeof(*(of)), field))      \
			     : "memory");                                                  \
		value;                                                                     \
	})

static __always_inline void *frame_data(struct context *ctx)
{
	return (void *)(ctx->hook == AT_TC ? FIELD(ctx->skb, data) : FIELD(ctx->xdp, data));
}

/* The end of the bytes that can be accessed directly. */
static __always_inline void *frame_end(struct context *ctx)
{
	return (void *)(ctx->hook == AT_TC ? FIELD(ctx->skb, data_end) : FIELD(ctx->xdp, data_end));
}

/* Copies a header out of the frame, and returns whether the frame is long enough. */
static __always_inline int read_at(struct context *ctx, __u64 at, void *to, const int length)
{
	/* Without CAP_PERFMON, the verifier requires that a helper's destination is initialised. */
	__builtin_memset(to, 0, length);
	if (ctx->hook == AT_TC)
		return !bpf_skb_load_bytes(ctx->skb, at, to, length);
#ifdef MULTI_BUFFER
	/*
	 * Copy with the helper, because some drivers leave the first buffer empty (mlx5 with striding receive queues).
	 * The single-buffer build cannot always do this, because Linux 5.10 lacks the helper.
	 */
	return !bpf_xdp_load_bytes(ctx->xdp, at, to, length);
#else
	if (setup.copies_headers)
		return !bpf_xdp_load_bytes(ctx->xdp, at, to, length);
	void *from = frame_data(ctx) + at;

	asm volatile("" : "+r"(from));
	if (from + length > frame_end(ctx))
		return 0;
	__builtin_memcpy(to, from, length);
	return 1;
#endif
}

/* The verdict that leaves a frame to the kernel, and at tc also to other programs. */
static __always_inline int pass_verdict(struct context *ctx)
{
	return ctx->hook == AT_TC ? TC_ACT_UNSPEC : XDP_PASS;
}

static __always_inline int drop_verdict(struct context *ctx)
{
	return ctx->hook == AT_TC ? TC_ACT_SHOT : XDP_DROP;
}

/* The length on the wire of the longest segment of an IP packet of `length` bytes. */
static __always_inline __u32 segment_len(struct context *ctx, __u32 length)
{
	return SHAPE(ctx, extra) ? SHAPE(ctx, headers) + FIELD(ctx->skb, gso_size) : length;
}

#endif
