/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The kernel receives packets in a software interrupt, and charges the time to whichever thread it has interrupted. These
 * programs sum the resulting error in the run time of one network namespace's threads, on the processor CPU. They add the
 * namespace's packets that interrupt other threads, and subtract other packets that interrupt the namespace's threads.
 *
 * Only programs with a GPL-compatible licence may read the kernel's structures.
 */
#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

char license_text[] SEC("license") = "Dual BSD/GPL";

/* The loader finds the offsets of these fields in the kernel's BTF. */
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct ns_common { unsigned int inum; };
struct net { struct ns_common ns; };
struct nsproxy { struct net *net_ns; };
struct task_struct { struct nsproxy *nsproxy; };
struct net_device { struct { struct net *net; } nd_net; };
struct sk_buff { struct net_device *dev; };
#pragma clang attribute pop

enum { NET_RX_SOFTIRQ = 3 };
enum { NO_PACKET = -1 };

/* User space writes the namespace's inode number, and reads the sum. */
enum { NAMESPACE, CORRECTION_NS, FIELDS };
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, FIELDS);
	__type(key, __u32);
	__type(value, __s64);
} fields SEC(".maps");

/* The start of the current run of packets, or 0 outside the interrupt. */
static __s64 since_ns;
/* Whether the interrupted thread, and the packets of the current run, belong to the namespace. */
static __s64 is_own_thread, is_own_packet;

static __always_inline __s64 is_measured(struct net *net)
{
	__s64 *namespace = bpf_map_lookup_elem(&fields, &(__u32){ NAMESPACE });

	return namespace && *namespace == net->ns.inum;
}

static __always_inline void end_run(void)
{
	__s64 *correction_ns = bpf_map_lookup_elem(&fields, &(__u32){ CORRECTION_NS });
	__s64 now_ns = bpf_ktime_get_ns();

	if (correction_ns && is_own_packet != NO_PACKET)
		*correction_ns += (now_ns - since_ns) * (is_own_packet - is_own_thread);
	since_ns = now_ns;
}

/* Each program has the name of its tracepoint. */
SEC("tp_btf/softirq_entry")
int softirq_entry(__u64 *vector)
{
	if (bpf_get_smp_processor_id() != CPU || *vector != NET_RX_SOFTIRQ)
		return 0;
	is_own_thread = is_measured(bpf_get_current_task_btf()->nsproxy->net_ns);
	is_own_packet = NO_PACKET;
	since_ns = bpf_ktime_get_ns();
	return 0;
}

SEC("tp_btf/netif_receive_skb")
int netif_receive_skb(struct sk_buff **packet)
{
	if (bpf_get_smp_processor_id() != CPU || !since_ns)
		return 0;
	__s64 is_own = is_measured((*packet)->dev->nd_net.net);

	if (is_own_packet != NO_PACKET && is_own_packet != is_own)
		end_run();
	is_own_packet = is_own;
	return 0;
}

SEC("tp_btf/softirq_exit")
int softirq_exit(void *unused)
{
	if (bpf_get_smp_processor_id() != CPU || !since_ns)
		return 0;
	end_run();
	since_ns = 0;
	return 0;
}
