/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* Benchmark programs that count and drop the frames that arrive at an interface, or send them back. */
#include "helpers.h"

char license_text[] SEC("license") = "Dual BSD/GPL";

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} arrived SEC(".maps");

SEC("xdp")
int sink(struct xdp_md *ctx)
{
	__u32 zero = 0;
	__u64 *count = bpf_map_lookup_elem(&arrived, &zero);

	if (count)
		*count += 1;
	return XDP_DROP;
}

/* The simplest possible forwarder: swaps the MAC addresses and sends the frame back. */
SEC("xdp")
int reflect(struct xdp_md *ctx)
{
	__u16 *mac = (void *)(long)ctx->data, swap;

	if ((void *)(mac + 6) > (void *)(long)ctx->data_end)
		return XDP_DROP;
#pragma unroll
	for (int i = 0; i < 3; i++) {
		swap = mac[i];
		mac[i] = mac[i + 3];
		mac[i + 3] = swap;
	}
	return XDP_TX;
}
