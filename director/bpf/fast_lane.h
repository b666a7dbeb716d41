/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The fast lane: eligible packets of established sessions are translated and forwarded by the XDP program itself. All
 * other packets, including those that fail any check, are passed to the worker.
 *
 * The daemon adds and removes sessions in shared memory (director/src/fast_lane). Each direction of a session has a
 * flow entry with the key to match, the rewrite to apply, and the time and sequence numbers of the last packet. An
 * entry has at most one owner. The entry's first word holds its state, and is read before and after the other fields to
 * detect a concurrent change.
 *
 * Ordering: the fast lane must not overtake packets of the same direction that the worker still holds. So each packet
 * passed to the worker carries a numbered ticket, and the worker reports the last ticket that it has finished. Until
 * then, later packets of that direction are passed to the worker too. A new entry has no ticket for its direction's
 * last packet, so the entry is not used until the worker has finished the whole queue.
 */
#ifndef HOLDFAST_FAST_LANE_H
#define HOLDFAST_FAST_LANE_H

#include "helpers.h"

/* All of this is mirrored by director/src/fast_lane/layout.rs. */
#define GROUP 16                    /* flow entries per hash group; a lookup probes linearly and wraps within it */
#define HOPS 4096                   /* next hops per generation */
#define GENERATIONS 4               /* generations of next hops that are kept */
#define FAST_LANE_QUEUES 256
#define COUNTER_SLOTS 16384         /* number of slots for counting packets by listener and backend */
#define MAX_SEQ_DISTANCE (1u << 24) /* limit on a segment's distance from its direction's last sequence numbers */
#define TICKET 0x544b4801           /* marks a ticket; as a frame's first bytes it would be a multicast address */

enum entry_state { NEVER_USED, TOMBSTONE, WRITING, LIVE };

struct flow_entry {
	__u64 word;       /* from the low end: state (8 bits), generation (32), PROXY header's length (8), reuse counter */
	__u32 source, destination;
	__u32 ports;      /* source, destination; addresses and ports are in the packet's byte order */
	__u16 route;      /* index of the next hop, and the flags defined below */
	__u16 counter_slot;
	__u32 new_source, new_destination;
	__u32 new_ports;
	__u16 ip_delta;   /* added to the checksum's complement; includes the TTL decrement */
	__u16 l4_delta;
	__u64 seq_ack;    /* the last segment's end sequence number and acknowledgement (high half) */
	__u64 seen_ms;    /* time of the last packet: ms, CLOCK_MONOTONIC */
	__u64 order;      /* ticket, enum order (one byte), and the number of packets passed to the worker in a row */
};

#define HOP (HOPS - 1)
#define IS_UDP (1u << 12)           /* clear for TCP */
#define FROM_BACKEND (1u << 13)
#define HAS_PROXY_HEADER (1u << 14) /* the backend has received a PROXY header before the client's data */
#define PROXY_LEN_SHIFT 40          /* the position of that header's length in the entry's first word */

#define MAX_IN_A_ROW 1024 /* after this many packets in a row went to the worker, the fast lane may overtake them */

enum order {
	UNKNOWN,  /* any packet in flight on the queue may belong to this direction */
	TICKETED, /* the last packet passed to the worker has this ticket */
	CLEAR,    /* no packet of this direction is in flight through the worker */
};

struct group {
	struct flow_entry entries[GROUP];
};

/* A next hop, as the first twelve bytes of a frame. */
struct hop {
	__u64 head;
	__u32 tail;
	__u32 mtu; /* 0: no route */
};

/* The control block, written by the daemon. */
struct control {
	__u64 mac;        /* the first interface's MAC address in the first six bytes; 0: accept any address */
	__u64 generation; /* current version of the next hops; changes when a next hop changes */
	__u64 lease;      /* time (ms) until which packets may be forwarded here; a hung daemon stops renewing it */
	__u64 second;     /* the second interface's MAC address */
	__u64 unused[4];
};

struct queue {
	__u64 sent; /* the last ticket */
	__u64 unused[7];
	/* Written by the worker. Low half: the last finished ticket. High half: set while packets are parked. */
	__u64 done;
	__u64 padding[7];
};

/* The counters of one CPU. */
struct cpu_stats {
	__u64 packets[2], bytes[2]; /* from clients, from backends; with Ethernet headers */
	__u64 jiffies, now;         /* the clock is read once per tick */
	__u64 second;               /* how many of the packets the second interface has sent */
	__u64 unused[9];
};

/* A counter slot: one CPU's counters for one pair of listener and backend. */
struct counter_slot {
	struct {
		__u64 packets, bytes;
	} from[2]; /* from clients, from backends */
};

/* The parameters that the daemon sets when the program is loaded. */
struct setup {
	__u32 key[4];           /* hash key; needed because clients choose the hashed values */
	__u32 mask;             /* number of groups minus one */
	__u32 max_ticket_frame; /* length of the longest frame that has room for a ticket */
	__u32 enabled;          /* 0: the fast lane is disabled, and needs no kernel features */
	__u32 second;           /* index of the second interface; 0: there is none */
};
const volatile struct setup setup = {};

#define SHARED(name, entries, of)                         \
	struct {                                          \
		__uint(type, BPF_MAP_TYPE_ARRAY);         \
		__uint(map_flags, BPF_F_MMAPABLE);        \
		__uint(max_entries, entries);             \
		__type(key, __u32);                       \
		__type(value, of);                        \
	} name SEC(".maps")

SHARED(lines, 1, struct group); /* the flow entries; resized to setup.mask + 1 groups */
SHARED(hops, HOPS * GENERATIONS, struct hop);
SHARED(control, 1, struct control);
SHARED(queues, FAST_LANE_QUEUES, struct queue);
SHARED(tallies, 1, struct cpu_stats); /* resized to one per CPU */
SHARED(accounts, COUNTER_SLOTS, struct counter_slot); /* resized to COUNTER_SLOTS per CPU */

/* The Ethernet header, an IPv4 header without options, and the ports, laid out as in the packet. */
struct frame_headers {
	__u16 macs[6];
	__u16 type;
	__u8 version_ihl;
	__u8 tos;
	__u16 length;
	__u16 id;
	__u16 fragment;
	__u8 ttl;
	__u8 protocol;
	__u16 checksum;
	__u16 source[2];
	__u16 destination[2];
	__u16 ports[2];
};

struct tcp_fields { /* from the sequence number on */
	__u16 seq[2];
	__u16 ack[2];
	__u8 offset;
	__u8 flags;
	__u16 window;
	__u16 checksum;
	__u16 urgent;
};

struct udp_fields { /* from the length on */
	__u16 length;
	__u16 checksum;
};

#define FIN 0x01
#define SYN 0x02
#define RST 0x04
#define ACK 0x10
#define URG 0x20

/* Packets may be unaligned, which costs nothing on the relevant processors. */
#define WORD32(at) (*(__u32 *)(at))
#define ONCE(value) (*(volatile typeof(value) *)&(value))
#define barrier() asm volatile("" ::: "memory")

static __always_inline __u32 flow_hash(__u32 source, __u32 destination, __u32 ports, __u8 protocol)
{
	__u64 hash = (__u64)(source + setup.key[0]) * (destination + setup.key[1]);

	hash += (__u64)(ports + setup.key[2]) * (protocol + setup.key[3]);
	hash ^= hash >> 32;
	hash *= 0x9e3779b97f4a7c15ULL;
	hash ^= hash >> 29;
	return hash;
}

static __always_inline __u16 fold_checksum(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return (sum & 0xffff) + (sum >> 16);
}

/* RFC 1624, equation 3. */
static __always_inline __u16 adjust_checksum(__u16 checksum, __u16 delta)
{
	return ~fold_checksum((__u64)(__u16)~checksum + delta);
}

static __always_inline struct flow_entry *find_entry(__u32 source, __u32 destination, __u32 ports, __u8 protocol)
{
	__u32 hash = flow_hash(source, destination, ports, protocol), group_index = hash >> 4 & setup.mask;
	struct group *group = bpf_map_lookup_elem(&lines, &group_index);
	__u32 udp = protocol == 17 ? IS_UDP : 0;

	if (!group)
		return 0;
	for (__u32 i = 0; i < GROUP; i++) {
		struct flow_entry *entry = &group->entries[(hash + i) & (GROUP - 1)];
		__u8 state = ONCE(entry->word);

		if (state == NEVER_USED)
			return 0; /* the key cannot be in a later entry */
		if (state == LIVE && entry->ports == ports && entry->source == source &&
		    entry->destination == destination && (entry->route & IS_UDP) == udp)
			return entry;
	}
	return 0;
}

static __always_inline __u64 cached_now_ms(struct cpu_stats *cpu_stats)
{
	__u64 jiffies = bpf_jiffies64();

	if (cpu_stats->jiffies != jiffies) {
		cpu_stats->jiffies = jiffies;
		cpu_stats->now = bpf_ktime_get_ns() / 1000000;
	}
	return cpu_stats->now;
}

/* Whether a frame arrived on the second interface. */
static __always_inline int is_second_interface(struct xdp_md *ctx)
{
	return setup.second && ctx->ingress_ifindex == setup.second;
}

/* The index of a frame's receive queue among the queues of both interfaces. */
static __always_inline __u32 queue_index(struct xdp_md *ctx)
{
	return ctx->rx_queue_index + (is_second_interface(ctx) ? FAST_LANE_QUEUES / 2 : 0);
}

/* The MAC address of the interface on which a frame arrived. */
static __always_inline __u64 interface_mac(struct xdp_md *ctx, struct control *control_block)
{
	return is_second_interface(ctx) ? control_block->second : control_block->mac;
}

/* Whether a frame still reaches the worker intact with a ticket in front. */
static __always_inline int has_ticket_room(struct xdp_md *ctx)
{
#ifdef MULTI_BUFFER
	/* The other interface may lack multi-buffer support, so a ticket must not split a frame that fills a chunk. */
	return !setup.second || bpf_xdp_get_buff_len(ctx) - setup.max_ticket_frame - 1 >= 8;
#else
	return (void *)(long)ctx->data + (setup.max_ticket_frame & 0xffff) >= (void *)(long)ctx->data_end;
#endif
}

/* Whether a frame is long enough for an IP packet of this length. */
static __always_inline int frame_holds(struct xdp_md *ctx, __u32 length)
{
#ifdef MULTI_BUFFER
	return 14 + length <= bpf_xdp_get_buff_len(ctx);
#else
	return (void *)(long)ctx->data + 14 + (length & 0xffff) <= (void *)(long)ctx->data_end;
#endif
}

/* The fast lane's result for a packet that it passes to the worker. */
struct pass_info {
	struct flow_entry *entry; /* the flow entry of its direction, if any */
	int needs_ticket;         /* set if its direction has a flow entry or may get one */
};

/* Gives a ticket to a packet passed to the worker, so that later packets of its direction do not overtake it. */
static __always_inline void give_ticket(struct xdp_md *ctx, struct flow_entry *entry, __u32 rx)
{
	struct queue *queue = bpf_map_lookup_elem(&queues, &rx);
	__u64 in_a_row = 0;
	__u32 *ticket, number;

	if (entry) {
		__u64 before = ONCE(entry->order);

		if ((__u8)(before >> 32) == TICKETED)
			in_a_row = (before >> 40) + 1;
		ONCE(entry->order) = (__u64)UNKNOWN << 32;
	}
	if (!queue)
		return;
	/* A packet without room for its ticket counts as in flight until a later one has left. */
	number = ++queue->sent;
	/* Pointers are compared but never subtracted, because subtraction would need an additional capability. */
	if (!has_ticket_room(ctx) || bpf_xdp_adjust_head(ctx, -8))
		return;
	ticket = (void *)(long)ctx->data;
	if ((void *)(ticket + 2) > (void *)(long)ctx->data_end)
		return;
	ticket[0] = TICKET;
	ticket[1] = number;
	if (entry)
		ONCE(entry->order) = in_a_row << 40 | (__u64)TICKETED << 32 | number;
}

/* Whether a segment has no options, or only timestamps. Its options then hold no sequence numbers to translate. */
static __always_inline int has_only_timestamps(struct tcp_fields *tcp, void *end)
{
	__u8 *options = (void *)(tcp + 1);

	if (tcp->offset >> 4 == 5)
		return 1;
	return tcp->offset >> 4 == 8 && (void *)(options + 4) <= end && WORD32(options) == hf_htonl(0x0101080a);
}

/*
 * Whether a segment's options are only timestamps, selective acknowledgements, both or neither, in the usual layout.
 * A client's other options may include a TOA option, which the worker removes.
 */
static __always_inline int has_usual_options(struct tcp_fields *tcp, void *end)
{
	__u8 *options = (void *)(tcp + 1);
	__u32 length = (tcp->offset >> 4) * 4 - 20;

	if (!length)
		return 1;
	if ((void *)(options + 4) > end)
		return 0;
	if (WORD32(options) != hf_htonl(0x0101080a))
		return WORD32(options) == hf_htonl(0x01010500 | (length - 2));
	if (length <= 12)
		return length == 12;
	return (void *)(options + 16) <= end && WORD32(options + 12) == hf_htonl(0x01010500 | (length - 14));
}

/* Writes a sequence or acknowledgement number. Returns the checksum delta. */
static __always_inline __u64 write_number(__u16 *at, __u32 number)
{
	__u32 old = WORD32(at), new = hf_htonl(number);

	WORD32(at) = new;
	return (__u64)(__u32)~old + new;
}

/* Masks a 16-bit number. The compiler would drop the mask as redundant, but the verifier of Linux 5.10 needs it. */
static __always_inline __u32 sixteen_bits(__u32 number)
{
	asm volatile("%0 &= 0xffff" : "+r"(number));
	return number;
}

/* Whether a packet is a TCP segment. It repeats the header's bounds check for the verifier of Linux 5.10. */
static __always_inline int is_segment(__u8 protocol, struct tcp_fields *tcp, void *end)
{
	asm volatile("" : "+r"(end));
	return protocol == 6 && (void *)(tcp + 1) <= end;
}

/* Forwards a packet, or returns -1 and fills in `pass`. */
static __always_inline int fast_lane(struct xdp_md *ctx, struct pass_info *pass)
{
	struct frame_headers *f = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	struct tcp_fields *tcp = (void *)(f + 1);
	struct udp_fields *udp = (void *)(f + 1);
	__u32 cpu = bpf_get_smp_processor_id(), rx = queue_index(ctx), zero = 0;
	__u32 source, destination, ports, length, number, slot_index, seq = 0, ack = 0;
	__u32 new_source, new_destination, new_ports;
	__u64 seq_ack = 0, word, order, done, now, head, mac = 0, own_mac;
	__u16 ip_delta, l4_delta, route;
	struct counter_slot *counter_slot;
	struct control *control_block;
	struct queue *queue;
	struct cpu_stats *cpu_stats;
	struct flow_entry *entry;
	struct hop *hop;
	__u8 protocol, side, eligible;

	if (!setup.enabled || (void *)(udp + 1) > end || f->type != hf_htons(0x0800) || f->version_ihl != 0x45 ||
	    f->fragment & hf_htons(0x3fff))
		return -1;
	length = sixteen_bits(hf_htons(f->length));
	if (!frame_holds(ctx, length))
		return -1;
	eligible = f->ttl > 1;
	protocol = f->protocol;
	if (protocol == 6) {
		__u32 header;

		if ((void *)(tcp + 1) > end || tcp->flags & SYN)
			return -1;
		header = (tcp->offset >> 4) * 4 + 20;
		if (header < 40 || header > length)
			return -1;
		eligible &= (tcp->flags & (FIN | RST | ACK | URG)) == ACK;
		seq = hf_htonl(WORD32(tcp->seq));
		ack = hf_htonl(WORD32(tcp->ack));
		seq_ack = (__u64)ack << 32 | (__u32)(seq + length - header);
	} else if (protocol == 17) {
		__u32 datagram = hf_htons(udp->length);

		if (datagram < 8 || datagram + 20 > length)
			return -1;
	} else {
		return -1;
	}
	source = WORD32(f->source);
	destination = WORD32(f->destination);
	ports = WORD32(f->ports);
	pass->needs_ticket = 1;
	entry = find_entry(source, destination, ports, protocol);
	if (!entry)
		return -1;

	control_block = bpf_map_lookup_elem(&control, &zero);
	cpu_stats = bpf_map_lookup_elem(&tallies, &cpu);
	if (!control_block || !cpu_stats)
		return -1;
	word = ONCE(entry->word);
	barrier();
	route = entry->route;
	slot_index = cpu * COUNTER_SLOTS + entry->counter_slot;
	number = (word >> 8 & (GENERATIONS - 1)) * HOPS + (route & HOP);
	new_source = entry->new_source;
	new_destination = entry->new_destination;
	new_ports = entry->new_ports;
	ip_delta = entry->ip_delta;
	l4_delta = entry->l4_delta;
	side = !!(route & FROM_BACKEND);
	order = ONCE(entry->order);
	eligible &= entry->source == source && entry->destination == destination && entry->ports == ports &&
		 (route & IS_UDP) == (protocol == 17 ? IS_UDP : 0);
	if (is_segment(protocol, tcp, end)) {
		__u64 last = ONCE(entry->seq_ack);

		if (route & HAS_PROXY_HEADER && side) {
			/* Sessions record sequence numbers in the client's numbering. */
			ack -= (__u8)(word >> PROXY_LEN_SHIFT);
			seq_ack = (__u64)ack << 32 | (__u32)seq_ack;
			eligible &= has_only_timestamps(tcp, end);
		}
		if (!side)
			eligible &= has_usual_options(tcp, end);
		eligible &= seq - (__u32)last + MAX_SEQ_DISTANCE <= 2 * MAX_SEQ_DISTANCE &&
			    ack - (__u32)(last >> 32) + MAX_SEQ_DISTANCE <= 2 * MAX_SEQ_DISTANCE;
	}
	barrier();
	if ((__u8)word != LIVE || ONCE(entry->word) != word)
		return -1;
	hop = bpf_map_lookup_elem(&hops, &number);
	if (!hop)
		return -1;
	now = cached_now_ms(cpu_stats);
	__builtin_memcpy(&mac, f->macs, 6);
	own_mac = interface_mac(ctx, control_block);
	if (own_mac && own_mac != mac)
		return -1;
	/* This program sends only on the receiving interface. The worker handles packets for the other one. */
	if (setup.second)
		eligible &= (hop->head >> 48 | (__u64)hop->tail << 16) == own_mac;
	eligible &= length <= hop->mtu && (__u32)(word >> 8) == (__u32)ONCE(control_block->generation) &&
		 ONCE(control_block->lease) > now;
	eligible &= fold_checksum((__u64)*(__u32 *)&f->version_ihl + WORD32(&f->id) + WORD32(&f->ttl) + source +
				  destination) == 0xffff;
	if ((__u8)(order >> 32) != CLEAR || !eligible) {
		pass->entry = entry;
		queue = bpf_map_lookup_elem(&queues, &rx);
		if (!queue || !eligible)
			return -1;
		done = ONCE(queue->done);
		if ((__u8)(order >> 32) == UNKNOWN) {
			/* This queue's worker may have parked a packet of a session that another worker has added to the fast lane. */
			if (done >> 32)
				return -1;
			order = (__u32)queue->sent;
		}
		if ((__s32)((__u32)done - (__u32)order) < 0 && order >> 40 < MAX_IN_A_ROW)
			return -1;
		ONCE(entry->order) = (__u64)CLEAR << 32;
	}

	head = hop->head;
	WORD32(f->macs) = head;
	WORD32(f->macs + 2) = head >> 32;
	WORD32(f->macs + 4) = hop->tail;
	WORD32(f->source) = new_source;
	WORD32(f->destination) = new_destination;
	WORD32(f->ports) = new_ports;
	f->ttl--;
	f->checksum = adjust_checksum(f->checksum, ip_delta);
	if (is_segment(protocol, tcp, end)) {
		__u64 sum = (__u64)(__u16)~tcp->checksum + l4_delta;

		if (route & HAS_PROXY_HEADER)
			sum += side ? write_number(tcp->ack, ack) :
				      write_number(tcp->seq, seq + (__u8)(word >> PROXY_LEN_SHIFT));
		tcp->checksum = ~fold_checksum(sum);
		ONCE(entry->seq_ack) = seq_ack;
	} else if (udp->checksum) {
		__u16 sum = adjust_checksum(udp->checksum, l4_delta);

		udp->checksum = sum ? sum : 0xffff;
	}
	/* This clock may be a tick behind the worker's. Setting the time back would make newer numbers look older. */
	if (ONCE(entry->seen_ms) < now)
		ONCE(entry->seen_ms) = now;
	if (setup.second)
		cpu_stats->second += is_second_interface(ctx);
	cpu_stats->packets[side]++;
	cpu_stats->bytes[side] += length + 14;
	counter_slot = bpf_map_lookup_elem(&accounts, &slot_index);
	if (counter_slot) {
		counter_slot->from[side].packets++;
		counter_slot->from[side].bytes += length + 14;
	}
	return XDP_TX;
}

#endif
