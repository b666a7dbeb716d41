/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Defines the maps and the helpers that all programs share. node/backend/src/maps.rs mirrors these definitions.
 *
 * A local IP (LIP) is an address that directors use as the source of full-NAT and tunnel packets. An address's *roles*
 * are flags that determine how the programs treat its packets. A VIP's role is *retiring* when it is kept only for
 * sessions that began before a listener changed.
 *
 * All maps are pinned and outlive the process that loaded them. If you change the layout of a map, increase
 * LAYOUT in maps.rs.
 */
#ifndef HOLDFAST_BACKEND_MAPS_H
#define HOLDFAST_BACKEND_MAPS_H

#include "helpers.h" /* director/bpf */

static long (*const bpf_map_update_elem)(void *map, const void *key, const void *value, __u64 flags) = (void *)2;
static long (*const bpf_map_delete_elem)(void *map, const void *key) = (void *)3;
static long (*const bpf_skb_store_bytes)(struct __sk_buff *skb, __u32 at, const void *from, __u32 length,
					 __u64 flags) = (void *)9;
static long (*const bpf_l3_csum_replace)(struct __sk_buff *skb, __u32 at, __u64 from, __u64 to,
					 __u64 size) = (void *)10;
static long (*const bpf_skb_change_tail)(struct __sk_buff *skb, __u32 length, __u64 flags) = (void *)38;
static void *(*const bpf_sk_storage_get)(void *map, void *socket, void *value, __u64 flags) = (void *)107;
static __u64 (*const bpf_get_netns_cookie)(void *ctx) = (void *)122;

#define AF_INET 2
#define AF_INET6 10
#define PROTOCOL_IPIP 4
#define PROTOCOL_TCP 6
#define PROTOCOL_UDP 17
#define PROTOCOL_IPV6 41
#define PROTOCOL_GRE 47

#define PINNED __uint(pinning, 1) /* by its name */

/* An address in network order; IPv4 mapped (::ffff:a.b.c.d). */
struct address {
	__u32 words[4];
};

static __always_inline struct address mapped(__u32 ipv4)
{
	struct address address = { { 0, 0, hf_htonl(0xffff), ipv4 } };

	return address;
}

static __always_inline int is_mapped(const struct address *address)
{
	return !address->words[0] && !address->words[1] && address->words[2] == hf_htonl(0xffff);
}

/* Deleting takes a lock even if the key is absent, which it is for most packets. */
static __always_inline void delete_if_present(void *map, const void *key)
{
	if (bpf_map_lookup_elem(map, key))
		bpf_map_delete_elem(map, key);
}

enum counter {
	CLIENTS_LEARNED,      /* connections whose client is known */
	CLIENTS_FOREIGN,      /* the option came from an address that is not a LIP: ignored */
	CLIENTS_ABSENT,       /* connections from a LIP without a readable option */
	TUNNEL_IPIP,          /* packets decapsulated from this kind of tunnel; packets that GRO merged count once */
	TUNNEL_GRE,
	TUNNEL_GUE,
	TUNNEL_NOT_DIRECTOR,  /* a tunnel packet that is not from a director: left to the kernel */
	TUNNEL_NOT_ACCEPTED,  /* from a director, in a tunnel that is switched off: left to the kernel */
	TUNNEL_FRAGMENT,      /* from a director, with a fragmented outer packet: left to the kernel */
	TUNNEL_NOT_VIP,       /* from a director, but not addressed to a VIP: dropped */
	TUNNEL_MALFORMED,     /* from a director, malformed: dropped */
	MSS_CLAMPED,          /* SYN-ACKs whose MSS was lowered */
	UDP_ANSWERS,          /* datagrams that got their VIP as source */
	COUNTERS,
};

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} counters SEC(".maps");

static __always_inline void count(__u32 counter)
{
	__u64 *value = bpf_map_lookup_elem(&counters, &counter);

	if (value)
		__sync_fetch_and_add(value, 1); /* cgroup programs can be preempted */
}

/* The roles of an address. */
#define IS_DIRECTOR 1 /* tunnel packets may come from it */
#define IS_VIP 2      /* replies go from it directly to clients */
#define IS_TUNNELLED 4 /* a VIP whose packets come through tunnels */
#define IS_RETIRING 8  /* a VIP that keeps one of these roles only for its remaining sessions */

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__type(key, struct address);
	__type(value, __u32);
} roles SEC(".maps");

static __always_inline __u32 role(const struct address *address)
{
	__u32 *bits = bpf_map_lookup_elem(&roles, address);

	return bits ? *bits : 0;
}

/* A retiring role (IS_VIP or IS_TUNNELLED) of a VIP. */
struct vip_role {
	struct address vip;
	__u32 role;
};

/* The daemon inserts each retiring role, and a packet that needs the role deletes it. */
struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 32768);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct vip_role);
	__type(value, __u32);
} idle_roles SEC(".maps");

static __always_inline void mark_in_use(const struct address *vip, __u32 role)
{
	struct vip_role key = { *vip, role };

	delete_if_present(&idle_roles, &key);
}

struct listener {
	struct address vip;
	__u32 port; /* host order */
};

/* The `mss` of TCP listeners with direct server return and a single port. These take precedence over `mss_blocks`. */
struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct listener);
	__type(value, __u32);
} mss_limits SEC(".maps");

/* A VIP and a block of ports that share their leading bits. */
struct port_block {
	__u32 length; /* 128 for the VIP, plus the number of shared bits */
	struct address vip;
	__u16 port; /* network order */
	__u16 unused;
};

/* The `mss` of TCP listeners with direct server return and `ports`. */
struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(max_entries, 262144);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct port_block);
	__type(value, __u32);
} mss_blocks SEC(".maps");

/* The cookie of the daemon's network namespace. 0 stands for the initial namespace. */
struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u64);
} netns_cookie SEC(".maps");

/* The LIP prefixes. A client address in a TOA option is trusted only if the connection comes from one of them. */
struct prefix {
	__u32 length;
	struct address address;
};

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(max_entries, 4096);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct prefix);
	__type(value, __u32);
} lips SEC(".maps");

/* Whether an address is a LIP. */
static __always_inline int is_lip(const struct address *address)
{
	struct prefix key = { .length = 128, .address = *address };

	return !!bpf_map_lookup_elem(&lips, &key);
}

#define NO_TUNNEL_CLAMP (1u << 31) /* only a listener's `mss` lowers the MSS */

/* Settings derived from the configuration. */
struct settings {
	__u32 tunnels; /* 1 << TUNNEL_IPIP and so on: those that are accepted; and NO_TUNNEL_CLAMP */
	__u32 mtu;     /* the longest IP packet that fits into a tunnel */
};

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct settings);
} settings SEC(".maps");

static __always_inline struct settings *get_settings(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&settings, &zero);
}

/*
 * A change to this machine, recorded for later reversal. BPF pins are not recorded. The record is in a map and not in
 * a file, because the record has to disappear at a reboot, as the changes do. No BPF program reads this map.
 */
struct change {
	__u32 kind;
	__u32 index;
	struct address address;
};

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__type(key, struct change);
	__type(value, __u32);
} changes SEC(".maps");

#endif
