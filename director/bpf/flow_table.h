/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The memory that the fast lane shares with the daemon, and the lookup of flow entries. */
#ifndef HOLDFAST_FLOW_TABLE_H
#define HOLDFAST_FLOW_TABLE_H

#include "headers.h"

/* All of this is mirrored by director/src/fast_lane/layout.rs. */
#define GROUP 16                    /* flow entries per hash group; a lookup probes linearly and wraps within it */
#define HOPS 32768                  /* next hops per generation */
#define GENERATIONS 4               /* generations of next hops that are kept */
#define CARDS 8                     /* only the first ports can use native XDP */
#define MAX_QUEUES 256              /* receive queues per card */
#define CARD_QUEUES (CARDS * MAX_QUEUES)
#define BUCKETS 1024                /* at tc, flows are hashed to buckets, which are numbered after the cards' queues */
#define COUNTER_SLOTS 16384         /* number of slots for counting packets by listener and backend */
#define TICKET 0x4801               /* marks a ticket; as a frame's first bytes it would be a multicast address */

enum entry_state { NEVER_USED, TOMBSTONE, WRITING, LIVE, EXTENSION };

/* Addresses and ports are in the packet's byte order. Of an IPv6 address, the entry holds the last word. */
struct flow_entry {
	__u64 word; /* the fields defined below, and a reuse counter */
	__u32 source, destination;
	__u32 ports;
	__u16 hop; /* index of the next hop */
	__u16 counter_slot;
	__u32 new_source, new_destination;
	__u32 new_ports;
	__u16 ip_delta, l4_delta;
	__u64 seq_ack;    /* the last segment's end sequence number and acknowledgement (high half) */
	__u32 seen_ms;    /* time of the last packet: ms, CLOCK_MONOTONIC; 0: never */
	__u32 session_slot;
	__u32 order;      /* enum order */
	__u32 splice_delta;
};

/* The fields of an entry's first word. */
#define STATE_MASK 7
#define OPENING 8             /* the handshake may be incomplete (progress.h); cleared while the entry is in use */
#define IS_UDP 0x10           /* clear for TCP */
#define IS_V6 0x20            /* the key has IPv6 addresses */
#define TO_V6 0x40            /* the new addresses are IPv6 addresses */
#define FROM_BACKEND 0x80
#define GENERATION_SHIFT 8
#define GENERATION_MASK 0xffffff
#define PROXY_LEN_SHIFT 32    /* 8 bits: the length of the PROXY header, or 0 */
#define ACTION_SHIFT 40       /* enum action */
#define ACTION_MASK 7
#define EXTENSION_SHIFT 43    /* 4 bits: with IS_V6, TO_V6 or COUNTS_BYTES, the position of the extension in the group */
#define SPLICE_SHIFT 47       /* see `splice` in struct rewrite */
#define SPLICE_MASK 0x1f
#define COUNTS_BYTES 0x10000000000000 /* the session is logged, so the extension counts its payload */

/*
 * An entry with IPv6 addresses or with COUNTS_BYTES uses a second entry of its group as an extension. The first entry's
 * state word guards both entries.
 *
 * An entry may be reused as an extension while a processor is still recording a packet of the entry's previous flow.
 * That late write can damage only the extension's key and its count of bytes. The key then matches no packet, so the new
 * flow's packets are passed to the worker.
 */
struct extension {
	__u64 word;                /* the state, and the flow label at FLOW_LABEL_SHIFT */
	__u32 new_addresses[3][2]; /* the first three words of the source and the destination */
	__u32 addresses[3][2];
	__u64 bytes;
};

#define FLOW_LABEL_SHIFT 8

#define MAX_CLOCK_LEAD 0x4000000 /* a `seen_ms` that is further ahead has wrapped around, and is in the past */

#define MAX_IN_A_ROW 1024 /* after this many packets in a row went to the worker, the fast lane may overtake them */

enum order {
	UNKNOWN, /* any packet in flight on the queue may belong to this direction */
	CLEAR,   /* no packet of this direction is in flight through the worker */
	/*
	 * `order` grows by this amount for each consecutive packet that is passed to the worker. The low 16 bits of
	 * `order` hold the low 16 bits of the last such packet's ticket (its serial number; see fast_lane.h).
	 */
	TICKETED = 0x10000,
};

struct group {
	struct flow_entry entries[GROUP];
};

/* A next hop, as the first twelve bytes of a frame. */
struct hop {
	__u64 head;
	__u32 tail;
	__u16 mtu; /* 0: no route */
	__u16 port;
};

/* The control block, written by the daemon. */
struct control {
	__u64 generation; /* current version of the next hops; changes when their IDs run out */
	__u64 lease;      /* time (ms) until which packets may be forwarded here; a hung daemon stops renewing it */
	__u64 unused[6];
};

struct queue {
	__u64 sent; /* the last ticket */
	__u32 arriving, arrived; /* the ticket of the segments that are passing the private pair, and their number so far */
	__u64 unused[6];
	/* Written by the worker. Low half: the last finished ticket. High half: set while packets are parked. */
	__u64 done;
	__u64 padding[7];
};

/* The counters of one CPU. */
struct cpu_stats {
	__u64 packets[2], bytes[2]; /* from clients, from backends; with Ethernet headers */
	__u64 jiffies, now;         /* the clock is read once per tick */
	__u64 cookies, cookie_bytes; /* SYNs that were answered with a cookie */
	__u64 returned[CARDS];      /* frames that were sent with XDP_TX */
	__u64 requests;             /* UDP requests that were forwarded without a session */
	__u64 padding[7];
};

/* A counter slot: one CPU's counters for one pair of listener and backend. */
struct counter_slot {
	struct {
		__u64 packets, bytes;
	} from[2]; /* from clients, from backends */
};

#define SHARED(name, entries, of)                         \
	struct {                                          \
		__uint(type, BPF_MAP_TYPE_ARRAY);         \
		__uint(map_flags, BPF_F_MMAPABLE);        \
		__uint(max_entries, entries);             \
		__type(key, __u32);                       \
		__type(value, of);                        \
	} name SEC(".maps")

SHARED(lines, 1, struct group); /* the flow entries; resized to setup.groups */
SHARED(hops, HOPS * GENERATIONS, struct hop);
SHARED(control, 1, struct control);
SHARED(queues, CARD_QUEUES + BUCKETS, struct queue);
SHARED(tallies, 1, struct cpu_stats); /* resized to one per CPU */
SHARED(accounts, COUNTER_SLOTS, struct counter_slot); /* resized to COUNTER_SLOTS per CPU */

/* Adds two words to a keyed hash. */
static __always_inline __u64 hash_pair(__u64 hash, __u32 one, __u32 other, const int key)
{
	return hash + (__u64)(one + setup.key[key]) * (other + setup.key[key + 1]);
}

static __always_inline __u64 mix_hash(__u64 hash)
{
	return (hash ^ hash >> 32) * 0x9e3779b97f4a7c15ULL;
}

/* The hash of the first three words of both addresses. */
static __always_inline __u64 hash_prefixes(struct ipv6_fields *ip)
{
	__u64 hash = 0;

#pragma unroll
	for (int i = 0; i < 3; i++)
		hash = mix_hash(hash_pair(hash, WORD32(ip->source + 2 * i), WORD32(ip->destination + 2 * i), 0));
	return hash;
}

/* The part of a flow's key that is in the flow entry itself. */
struct flow_key {
	__u32 source, destination, ports;
	__u32 kind; /* LIVE, with IS_UDP and IS_V6 */
};

static __always_inline __u32 flow_hash(__u64 prefixes, const struct flow_key *key, __u8 protocol)
{
	__u64 hash = mix_hash(hash_pair(hash_pair(prefixes, key->source, key->destination, 0), key->ports, protocol, 2));

	return hash ^ hash >> 29;
}

/* Maps a hash to an index below `count`. The hash's high bits decide, so its low bits can select a group's entry. */
static __always_inline __u32 scale_hash(__u32 hash, __u32 count)
{
	return (__u64)hash * count >> 32;
}

static __always_inline int has_key(struct flow_entry *entry, __u64 word, const struct flow_key *key)
{
	return !(((word & (STATE_MASK | IS_UDP | IS_V6)) ^ key->kind) | (entry->ports ^ key->ports) |
		 (entry->source ^ key->source) | (entry->destination ^ key->destination));
}

/* Returns the position of a key's entry in its group, or GROUP. The caller compares the extension. */
static __always_inline __u32 find_entry(struct group *group, __u32 hash, const struct flow_key *key)
{
	for (__u32 i = 0; i < GROUP; i++) {
		__u32 position = (hash + i) & (GROUP - 1);
		struct flow_entry *entry = &group->entries[position];
		__u64 word = ONCE(entry->word);

		if ((word & STATE_MASK) == NEVER_USED)
			break; /* the key cannot be in a later entry */
		if (has_key(entry, word, key))
			return position;
	}
	return GROUP;
}

/* The entry at a position. The mask is in assembly, so that the compiler keeps it for the verifier. */
static __always_inline void *entry_at(struct group *group, __u64 position)
{
	asm volatile("%0 &= 15" : "+r"(position));
	return &group->entries[position];
}

#endif
