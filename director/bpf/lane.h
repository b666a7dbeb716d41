/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The fast lane: eligible packets of established sessions are translated and forwarded by the XDP program itself. All
 * other packets, including those that fail any check, are passed to the worker.
 *
 * The daemon adds and removes sessions in shared memory (director/src/fast_lane). Each direction of a session has a
 * flow entry (struct line) with the key to match, the rewrite to apply, and the time and sequence numbers of the last
 * packet. An entry has at most one owner. Its first word holds its state, and is read before and after the other
 * fields to detect a concurrent change.
 *
 * Ordering: the fast lane must not overtake packets of the same direction that the worker still holds. So each packet
 * passed to the worker carries a numbered ticket, and the worker reports the last ticket that it has finished. Until
 * then, later packets of that direction are passed to the worker too. A new entry lacks the ticket of its last packet,
 * so it waits until the worker has finished the whole queue.
 */
#ifndef HOLDFAST_LANE_H
#define HOLDFAST_LANE_H

#include "helpers.h"

/* All of this is mirrored by director/src/fast_lane/layout.rs. */
#define GROUP 16          /* flow entries per hash group; a lookup probes linearly and wraps within the group */
#define HOPS 4096         /* next hops per generation */
#define GENERATIONS 4     /* generations of next hops that are kept */
#define LANE_QUEUES 256
#define ACCOUNTS 16384    /* counter slots, for counting packets by listener and backend */
#define NEAR (1u << 24)   /* how far a segment's sequence numbers may be from the last ones of its direction */
#define TICKET 0x544b4801 /* marks a ticket; as a frame's first bytes it would be a multicast address */

enum line_state { NEVER_USED, LEFT, WRITING, LIVE };

struct line {
	__u64 word;       /* state in the low byte, generation of the next hops in 32 bits, then a reuse counter */
	__u32 source, destination;
	__u32 ports;      /* source, destination; addresses and ports are in the packet's byte order */
	__u16 way;        /* index of the next hop, and the flags defined below */
	__u16 account;
	__u32 new_source, new_destination;
	__u32 new_ports;
	__u16 ip_delta;   /* added to the checksum's complement; includes the TTL decrement */
	__u16 l4_delta;
	__u64 numbers;    /* the last segment's end sequence number and acknowledgement (high half) */
	__u64 seen;       /* time of the last packet: ms, CLOCK_MONOTONIC */
	__u64 order;      /* ticket, enum order (one byte), and the number of packets passed to the worker in a row */
};

#define HOP (HOPS - 1)
#define IS_UDP (1u << 12)       /* else it is TCP */
#define FROM_BACKEND (1u << 13)
#define PREFACED (1u << 14)     /* the backend has received a PROXY header before the client's data */
#define PREFACE 28              /* its length for a client with an IPv4 address */

#define PATIENCE 1024 /* after this many packets in a row went to the worker, the fast lane may overtake them */

enum order {
	UNKNOWN,  /* any packet in flight on the queue may belong to this direction */
	TICKETED, /* the last packet passed to the worker has this ticket */
	CLEAR,    /* no packet of this direction is in flight through the worker */
};

struct group {
	struct line lines[GROUP];
};

/* A next hop, as the first twelve bytes of a frame. */
struct hop {
	__u64 head;
	__u32 tail;
	__u32 mtu; /* 0: no route */
};

/* The control block, written by the daemon. */
struct control {
	__u64 station;    /* the first interface's MAC address in the first six bytes; 0: every frame is for us */
	__u64 generation; /* of the next hops */
	__u64 lease;      /* time (ms) until which packets may be forwarded here; a hung daemon stops renewing it */
	__u64 second;     /* the second interface's MAC address */
	__u64 unused[4];
};

struct queue {
	__u64 sent; /* the last ticket */
	__u64 unused[7];
	__u64 done; /* written by the worker: this ticket's packet has left, or will not; high half: packets are parked */
	__u64 unused_too[7];
};

/* The counters of one CPU. */
struct tally {
	__u64 packets[2], bytes[2]; /* from clients, from backends; with Ethernet headers */
	__u64 jiffies, now;         /* the clock is read once per tick */
	__u64 second;               /* how many of the packets the second interface has sent */
	__u64 unused[9];
};

/* A counter slot: one CPU's counters for one pair of listener and backend. */
struct account {
	struct {
		__u64 packets, bytes;
	} from[2]; /* from clients, from backends */
};

/* Set when the program is loaded. */
struct setup {
	__u32 key[4]; /* hash key; needed because clients choose the hashed values */
	__u32 mask;   /* number of groups minus one */
	__u32 room;   /* length of the longest frame that has room for a ticket */
	__u32 on;     /* 0: the fast lane is disabled, and needs no kernel features */
	__u32 second; /* index of the second interface; 0: there is none */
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

SHARED(lines, 1, struct group); /* setup.mask + 1 */
SHARED(hops, HOPS * GENERATIONS, struct hop);
SHARED(control, 1, struct control);
SHARED(queues, LANE_QUEUES, struct queue);
SHARED(tallies, 1, struct tally); /* resized to one per CPU */
SHARED(accounts, ACCOUNTS, struct account); /* resized to ACCOUNTS per CPU */

/* The Ethernet header, an IPv4 header without options, and the ports, laid out as in the packet. */
struct lane_frame {
	__u16 stations[6];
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

struct lane_tcp { /* from the sequence number on */
	__u16 seq[2];
	__u16 ack[2];
	__u8 offset;
	__u8 flags;
	__u16 window;
	__u16 checksum;
	__u16 urgent;
};

struct lane_udp { /* from the length on */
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

static __always_inline __u32 lane_hash(__u32 source, __u32 destination, __u32 ports, __u8 protocol)
{
	__u64 hash = (__u64)(source + setup.key[0]) * (destination + setup.key[1]);

	hash += (__u64)(ports + setup.key[2]) * (protocol + setup.key[3]);
	hash ^= hash >> 32;
	hash *= 0x9e3779b97f4a7c15ULL;
	hash ^= hash >> 29;
	return hash;
}

static __always_inline __u16 folded(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return (sum & 0xffff) + (sum >> 16);
}

/* RFC 1624, equation 3. */
static __always_inline __u16 adjusted(__u16 checksum, __u16 delta)
{
	return ~folded((__u64)(__u16)~checksum + delta);
}

static __always_inline struct line *lane_find(__u32 source, __u32 destination, __u32 ports, __u8 protocol)
{
	__u32 hash = lane_hash(source, destination, ports, protocol), place = hash >> 4 & setup.mask;
	struct group *group = bpf_map_lookup_elem(&lines, &place);
	__u32 udp = protocol == 17 ? IS_UDP : 0;

	if (!group)
		return 0;
	for (__u32 i = 0; i < GROUP; i++) {
		struct line *line = &group->lines[(hash + i) & (GROUP - 1)];
		__u8 state = ONCE(line->word);

		if (state == NEVER_USED)
			return 0; /* the key cannot be in a later entry */
		if (state == LIVE && line->ports == ports && line->source == source &&
		    line->destination == destination && (line->way & IS_UDP) == udp)
			return line;
	}
	return 0;
}

static __always_inline __u64 lane_now(struct tally *tally)
{
	__u64 jiffies = bpf_jiffies64();

	if (tally->jiffies != jiffies) {
		tally->jiffies = jiffies;
		tally->now = bpf_ktime_get_ns() / 1000000;
	}
	return tally->now;
}

/* Whether a frame arrived on the second interface. */
static __always_inline int by_second(struct xdp_md *ctx)
{
	return setup.second && ctx->ingress_ifindex == setup.second;
}

/* The index of a frame's receive queue among the queues of both interfaces. */
static __always_inline __u32 queue_of(struct xdp_md *ctx)
{
	return ctx->rx_queue_index + (by_second(ctx) ? LANE_QUEUES / 2 : 0);
}

/* The MAC address of the interface on which a frame arrived. */
static __always_inline __u64 station_of(struct xdp_md *ctx, struct control *told)
{
	return by_second(ctx) ? told->second : told->station;
}

/* Whether a frame still reaches the worker intact with a ticket in front. */
static __always_inline int has_room(struct xdp_md *ctx)
{
#ifdef IN_PIECES
	/* One of two interfaces may lack multi-buffer support, so a ticket must not split a frame that fills a chunk. */
	return !setup.second || bpf_xdp_get_buff_len(ctx) - setup.room - 1 >= 8;
#else
	return (void *)(long)ctx->data + (setup.room & 0xffff) >= (void *)(long)ctx->data_end;
#endif
}

/* Whether a frame is long enough for an IP packet of this length. */
static __always_inline int holds(struct xdp_md *ctx, __u32 length)
{
#ifdef IN_PIECES
	return 14 + length <= bpf_xdp_get_buff_len(ctx);
#else
	return (void *)(long)ctx->data + 14 + (length & 0xffff) <= (void *)(long)ctx->data_end;
#endif
}

/* The fast lane's result for a packet that it passes to the worker. */
struct left {
	struct line *line; /* the flow entry of its direction, if any */
	int ordered;       /* its direction has a flow entry or may get one, so it needs a ticket */
};

/* Gives a ticket to a packet passed to the worker, so that later packets of its direction do not overtake it. */
static __always_inline void give_ticket(struct xdp_md *ctx, struct line *line, __u32 rx)
{
	struct queue *queue = bpf_map_lookup_elem(&queues, &rx);
	__u64 in_a_row = 0;
	__u32 *ticket, number;

	if (line) {
		__u64 before = ONCE(line->order);

		if ((__u8)(before >> 32) == TICKETED)
			in_a_row = (before >> 40) + 1;
		ONCE(line->order) = (__u64)UNKNOWN << 32;
	}
	if (!queue)
		return;
	/* A packet without room for its ticket counts as in flight until a later one has left. */
	number = ++queue->sent;
	/* Pointers are compared but never subtracted, because subtraction would need an additional capability. */
	if (!has_room(ctx) || bpf_xdp_adjust_head(ctx, -8))
		return;
	ticket = (void *)(long)ctx->data;
	if ((void *)(ticket + 2) > (void *)(long)ctx->data_end)
		return;
	ticket[0] = TICKET;
	ticket[1] = number;
	if (line)
		ONCE(line->order) = in_a_row << 40 | (__u64)TICKETED << 32 | number;
}

/* Whether a segment has no options, or only timestamps. Its options then hold no sequence numbers to translate. */
static __always_inline int says_little(struct lane_tcp *tcp, void *end)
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
static __always_inline int has_usual_options(struct lane_tcp *tcp, void *end)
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
static __always_inline __u64 renumbered(__u16 *at, __u32 number)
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
static __always_inline int is_segment(__u8 protocol, struct lane_tcp *tcp, void *end)
{
	asm volatile("" : "+r"(end));
	return protocol == 6 && (void *)(tcp + 1) <= end;
}

/* Forwards a packet, or returns -1 and fills in `up`. */
static __always_inline int fast_lane(struct xdp_md *ctx, struct left *up)
{
	struct lane_frame *f = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	struct lane_tcp *tcp = (void *)(f + 1);
	struct lane_udp *udp = (void *)(f + 1);
	__u32 cpu = bpf_get_smp_processor_id(), rx = queue_of(ctx), zero = 0;
	__u32 source, destination, ports, length, number, counted, seq = 0, ack = 0, new_source, new_destination, new_ports;
	__u64 numbers = 0, word, order, done, now, head, station = 0, own;
	__u16 ip_delta, l4_delta, way;
	struct account *account;
	struct control *told;
	struct queue *queue;
	struct tally *tally;
	struct line *line;
	struct hop *hop;
	__u8 protocol, side, plain;

	if (!setup.on || (void *)(udp + 1) > end || f->type != hf_htons(0x0800) || f->version_ihl != 0x45 ||
	    f->fragment & hf_htons(0x3fff))
		return -1;
	length = sixteen_bits(hf_htons(f->length));
	if (!holds(ctx, length))
		return -1;
	plain = f->ttl > 1;
	protocol = f->protocol;
	if (protocol == 6) {
		__u32 header;

		if ((void *)(tcp + 1) > end || tcp->flags & SYN)
			return -1;
		header = (tcp->offset >> 4) * 4 + 20;
		if (header < 40 || header > length)
			return -1;
		plain &= (tcp->flags & (FIN | RST | ACK | URG)) == ACK;
		seq = hf_htonl(WORD32(tcp->seq));
		ack = hf_htonl(WORD32(tcp->ack));
		numbers = (__u64)ack << 32 | (__u32)(seq + length - header);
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
	up->ordered = 1;
	line = lane_find(source, destination, ports, protocol);
	if (!line)
		return -1;

	told = bpf_map_lookup_elem(&control, &zero);
	tally = bpf_map_lookup_elem(&tallies, &cpu);
	if (!told || !tally)
		return -1;
	word = ONCE(line->word);
	barrier();
	way = line->way;
	counted = cpu * ACCOUNTS + line->account;
	number = (word >> 8 & (GENERATIONS - 1)) * HOPS + (way & HOP);
	new_source = line->new_source;
	new_destination = line->new_destination;
	new_ports = line->new_ports;
	ip_delta = line->ip_delta;
	l4_delta = line->l4_delta;
	side = !!(way & FROM_BACKEND);
	order = ONCE(line->order);
	plain &= line->source == source && line->destination == destination && line->ports == ports &&
		 (way & IS_UDP) == (protocol == 17 ? IS_UDP : 0);
	if (is_segment(protocol, tcp, end)) {
		__u64 last = ONCE(line->numbers);

		if (way & PREFACED && side) {
			/* Sessions record sequence numbers in the client's numbering. */
			ack -= PREFACE;
			numbers = (__u64)ack << 32 | (__u32)numbers;
			plain &= says_little(tcp, end);
		}
		if (!side)
			plain &= has_usual_options(tcp, end);
		plain &= seq - (__u32)last + NEAR <= 2 * NEAR && ack - (__u32)(last >> 32) + NEAR <= 2 * NEAR;
	}
	barrier();
	if ((__u8)word != LIVE || ONCE(line->word) != word)
		return -1;
	hop = bpf_map_lookup_elem(&hops, &number);
	if (!hop)
		return -1;
	now = lane_now(tally);
	__builtin_memcpy(&station, f->stations, 6);
	own = station_of(ctx, told);
	if (own && own != station)
		return -1;
	/* This program sends only on the receiving interface. The worker handles packets for the other one. */
	if (setup.second)
		plain &= (hop->head >> 48 | (__u64)hop->tail << 16) == own;
	plain &= length <= hop->mtu && (__u32)(word >> 8) == (__u32)ONCE(told->generation) &&
		 ONCE(told->lease) > now;
	plain &= folded((__u64)*(__u32 *)&f->version_ihl + WORD32(&f->id) + WORD32(&f->ttl) + source + destination) ==
		 0xffff;
	if ((__u8)(order >> 32) != CLEAR || !plain) {
		up->line = line;
		queue = bpf_map_lookup_elem(&queues, &rx);
		if (!queue || !plain)
			return -1;
		done = ONCE(queue->done);
		if ((__u8)(order >> 32) == UNKNOWN) {
			/* This queue's worker may have parked a packet of a session that another worker has entered. */
			if (done >> 32)
				return -1;
			order = (__u32)queue->sent;
		}
		if ((__s32)((__u32)done - (__u32)order) < 0 && order >> 40 < PATIENCE)
			return -1;
		ONCE(line->order) = (__u64)CLEAR << 32;
	}

	head = hop->head;
	WORD32(f->stations) = head;
	WORD32(f->stations + 2) = head >> 32;
	WORD32(f->stations + 4) = hop->tail;
	WORD32(f->source) = new_source;
	WORD32(f->destination) = new_destination;
	WORD32(f->ports) = new_ports;
	f->ttl--;
	f->checksum = adjusted(f->checksum, ip_delta);
	if (is_segment(protocol, tcp, end)) {
		__u64 sum = (__u64)(__u16)~tcp->checksum + l4_delta;

		if (way & PREFACED)
			sum += side ? renumbered(tcp->ack, ack) : renumbered(tcp->seq, seq + PREFACE);
		tcp->checksum = ~folded(sum);
		ONCE(line->numbers) = numbers;
	} else if (udp->checksum) {
		__u16 sum = adjusted(udp->checksum, l4_delta);

		udp->checksum = sum ? sum : 0xffff;
	}
	/* This clock may be a tick behind the worker's. Setting the time back would make newer numbers look older. */
	if (ONCE(line->seen) < now)
		ONCE(line->seen) = now;
	if (setup.second)
		tally->second += by_second(ctx);
	tally->packets[side]++;
	tally->bytes[side] += length + 14;
	account = bpf_map_lookup_elem(&accounts, &counted);
	if (account) {
		account->from[side].packets++;
		account->from[side].bytes += length + 14;
	}
	return XDP_TX;
}

#endif
