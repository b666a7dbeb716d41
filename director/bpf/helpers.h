/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The small part of libbpf that these programs need: section and map macros, and helper functions
 * declared by number (linux/bpf.h, __BPF_FUNC_MAPPER). Building them therefore needs only clang and
 * the kernel's headers.
 */
#ifndef HOLDFAST_BPF_HELPERS_H
#define HOLDFAST_BPF_HELPERS_H

#include <linux/bpf.h>

#define SEC(name) __attribute__((section(name), used))
#undef __always_inline /* linux/stddef.h has a weaker one */
#define __always_inline inline __attribute__((always_inline))

/* Map definitions carry their attributes as types (BTF-defined maps). */
#define __uint(name, value) int(*name)[value]
#define __type(name, value) typeof(value) *name

static void *(*const bpf_map_lookup_elem)(void *map, const void *key) = (void *)1;
static __u64 (*const bpf_ktime_get_ns)(void) = (void *)5;
static __u32 (*const bpf_get_prandom_u32)(void) = (void *)7;
static __u32 (*const bpf_get_smp_processor_id)(void) = (void *)8;
static long (*const bpf_l4_csum_replace)(struct __sk_buff *skb, __u32 at, __u64 from, __u64 to, __u64 flags) = (void *)11;
static long (*const bpf_tail_call)(void *ctx, void *map, __u32 index) = (void *)12;
static long (*const bpf_clone_redirect)(struct __sk_buff *skb, __u32 ifindex, __u64 flags) = (void *)13;
static long (*const bpf_skb_vlan_pop)(struct __sk_buff *skb) = (void *)19;
static long (*const bpf_redirect)(__u32 ifindex, __u64 flags) = (void *)23;
static long (*const bpf_skb_load_bytes)(const void *skb, __u32 offset, void *to, __u32 length) = (void *)26;
static long (*const bpf_skb_change_proto)(struct __sk_buff *skb, __u16 type, __u64 flags) = (void *)31;
static long (*const bpf_skb_pull_data)(struct __sk_buff *skb, __u32 length) = (void *)39;
static __s64 (*const bpf_csum_update)(struct __sk_buff *skb, __u32 added) = (void *)40;
static long (*const bpf_xdp_adjust_head)(struct xdp_md *ctx, int delta) = (void *)44;
static long (*const bpf_skb_adjust_room)(struct __sk_buff *skb, __s32 added, __u32 mode, __u64 flags) = (void *)50;
static long (*const bpf_redirect_map)(void *map, __u64 key, __u64 flags) = (void *)51;
static long (*const bpf_xdp_adjust_tail)(struct xdp_md *ctx, int delta) = (void *)65;
static __u64 (*const bpf_jiffies64)(void) = (void *)118;
static __u64 (*const bpf_xdp_get_buff_len)(struct xdp_md *ctx) = (void *)188;
static long (*const bpf_xdp_load_bytes)(struct xdp_md *ctx, __u32 offset, void *to, __u32 length) = (void *)189;

/* Frames may span several buffers (Linux 5.18). Direct packet access covers only the first, which may be empty. */
#ifdef MULTI_BUFFER
#define XDP "xdp.frags"
#else
#define XDP "xdp"
#endif

#define ONCE(value) (*(volatile typeof(value) *)&(value))
#define barrier() asm volatile("" ::: "memory")

/*
 * Orders accesses to the memory that the daemon shares, except for a store and a later load. x86-64 keeps that order.
 *
 * BPF has no barrier instruction, but an atomic exchange is fully ordered, whatever its address. The arm64 JIT emits it
 * as SWPAL, or without LSE as an exclusive pair and DMB ISH. The stack slot keeps processors from sharing a cache line.
 */
#ifdef WEAK_ORDERING
#define order_accesses()                                         \
	do {                                                     \
		volatile __u64 slot = 0;                         \
		barrier();                                       \
		__atomic_exchange_n(&slot, 0, __ATOMIC_SEQ_CST); \
		barrier();                                       \
	} while (0)
#else
#define order_accesses() barrier()
#endif

/*
 * A pointer to an element of an array whose length is a power of two. The index is masked in assembly, so that the
 * compiler cannot remove the mask, which the verifier needs as a bound.
 */
#define ELEMENT(array, index)                                                                  \
	({                                                                                     \
		__u64 masked = (index);                                                        \
		asm volatile("%0 &= %1" : "+r"(masked) : "i"(sizeof(array) / sizeof(*array) - 1)); \
		&(array)[masked];                                                              \
	})

#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define hf_htons(x) ((__u16)__builtin_bswap16(x))
#define hf_htonl(x) ((__u32)__builtin_bswap32(x))
#else
#define hf_htons(x) ((__u16)(x))
#define hf_htonl(x) ((__u32)(x))
#endif

#endif
