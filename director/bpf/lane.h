/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * The fast lane: packets of established sessions that need no thought are translated and sent on right here.
 * Everything else, and everything in doubt, is left to the worker.
 *
 * The daemon enters sessions and takes them out (director/src/fast_lane), in memory that both sides see. A direction
 * of a session is one line: what its packets look like, what becomes of them, and what was last seen of them. A line
 * is in use by its owner or by nobody, and says so in its first word, which is read before and after the others.
 *
 * Order: what the worker has of a direction must leave before what comes later. So a packet that goes up carries a
 * number, the worker says up to which number it is done, and until then those behind it go up as well. A new
 * line does not know the number of its last packet, so it waits for all of its queue.
 */
#ifndef HOLDFAST_LANE_H
#define HOLDFAST_LANE_H

#include "helpers.h"

/* All of this is mirrored by director/src/fast_lane/layout.rs. */
#define GROUP 16          /* lines of a group: a key lies in one of them, from its own on, round */
#define HOPS 4096         /* next hops of a generation */
#define GENERATIONS 4     /* of next hops that are kept */
#define LANE_QUEUES 256
#define ACCOUNTS 16384    /* of listeners and backends, by which packets are counted */
#define NEAR (1u << 24)   /* how far from the last numbers of its direction a segment's may be */
#define TICKET 0x544b4801 /* marks a ticket: no frame for us begins so, it would be to a multicast address */

enum line_state { NEVER_USED, LEFT, WRITING, LIVE };

struct line {
	__u64 word;       /* state in the low byte, generation of the next hops in 32 bits, then a count of uses */
	__u32 source, destination;
	__u32 ports;      /* source, destination; all three as in the packet */
	__u16 way;        /* number of the next hop, and the bits below */
	__u16 account;
	__u32 new_source, new_destination;
	__u32 new_ports;
	__u16 ip_delta;   /* what changes, to be added to a checksum's complement; for IP the TTL's step included */
	__u16 l4_delta;
	__u64 numbers;    /* of the last segment: its end, what it acknowledged (high half) */
	__u64 seen;       /* when it came: ms, CLOCK_MONOTONIC */
	__u64 order;      /* ticket, enum order (one byte), and how many packets in a row have gone up */
};

#define HOP (HOPS - 1)
#define IS_UDP (1u << 12)       /* else it is TCP */
#define FROM_BACKEND (1u << 13)
#define PREFACED (1u << 14)     /* the backend has got a PROXY protocol header before the client's data */
#define PREFACE 28              /* its length for a client with an IPv4 address */

#define PATIENCE 1024 /* so many packets of a direction in a row go up before one of them is overtaken */

enum order {
	UNKNOWN,  /* any packet of its queue that is on its way may be its own */
	TICKETED, /* the last one that went up has this ticket */
	CLEAR,    /* nothing is on its way */
};

struct group {
	struct line lines[GROUP];
};

/* A next hop, as the first twelve bytes of a frame. */
struct hop {
	__u64 head;
	__u32 tail;
	__u32 mtu; /* 0: there is no way */
};

/* What the daemon tells. */
struct control {
	__u64 station;    /* the first interface's MAC address in the first six bytes; 0: every frame is for us */
	__u64 generation; /* of the next hops */
	__u64 lease;      /* until when (ms) sessions may be forwarded here: a daemon that hangs renews it no more */
	__u64 second;     /* the second interface's MAC address */
	__u64 unused[4];
};

struct queue {
	__u64 sent; /* the last ticket */
	__u64 unused[7];
	__u64 done; /* written by the worker: this ticket's packet has left, or will not; high half: packets are parked */
	__u64 unused_too[7];
};

/* Of one processor. */
struct tally {
	__u64 packets[2], bytes[2]; /* from clients, from backends; with Ethernet headers */
	__u64 jiffies, now;         /* the clock is asked once a tick */
	__u64 second;               /* those of the packets that the second interface has sent */
	__u64 unused[9];
};

/* Of a processor and a listener with its backend. */
struct account {
	struct {
		__u64 packets, bytes;
	} from[2]; /* as above */
};

/* Set when the program is loaded. */
struct setup {
	__u32 key[4]; /* of the hash: clients choose what is hashed */
	__u32 mask;   /* number of groups less one */
	__u32 room;   /* longest frame that can carry a ticket up */
	__u32 on;     /* 0: the program has no lane, and needs nothing of the kernel for it */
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
SHARED(tallies, 1, struct tally); /* as many as processors */
SHARED(accounts, ACCOUNTS, struct account); /* so many for each */

/* Ethernet and IPv4 without options, in words that lie as they do in the packet. */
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

/* Packets may lie at any address, which every processor that matters reads as quickly. */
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
			return 0; /* the key would lie here at the latest */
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

/* Whether a frame has come in by the second interface. */
static __always_inline int by_second(struct xdp_md *ctx)
{
	return setup.second && ctx->ingress_ifindex == setup.second;
}

/* The number of a frame's receive queue among those of both interfaces. */
static __always_inline __u32 queue_of(struct xdp_md *ctx)
{
	return ctx->rx_queue_index + (by_second(ctx) ? LANE_QUEUES / 2 : 0);
}

/* The MAC address of the interface that a frame has come in by. */
static __always_inline __u64 station_of(struct xdp_md *ctx, struct control *told)
{
	return by_second(ctx) ? told->second : told->station;
}

/* Whether a frame goes up whole with a ticket in front. */
static __always_inline int has_room(struct xdp_md *ctx)
{
#ifdef IN_PIECES
	/* One of two interfaces may take no pieces: a ticket must not split a frame that fills its chunk. */
	return !setup.second || bpf_xdp_get_buff_len(ctx) - setup.room - 1 >= 8;
#else
	return (void *)(long)ctx->data + (setup.room & 0xffff) >= (void *)(long)ctx->data_end;
#endif
}

/* Whether a frame has an IP packet of this length. */
static __always_inline int holds(struct xdp_md *ctx, __u32 length)
{
#ifdef IN_PIECES
	return 14 + length <= bpf_xdp_get_buff_len(ctx);
#else
	return (void *)(long)ctx->data + 14 + (length & 0xffff) <= (void *)(long)ctx->data_end;
#endif
}

/* What the lane says of a packet that it leaves to the worker. */
struct left {
	struct line *line; /* of its direction, if that has one */
	int ordered;       /* its direction has a line or may get one, so it needs a ticket */
};

/* Gives a ticket to a packet that goes up: those of its direction that come soon follow it. */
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
	/* A packet without room for its ticket counts as on its way until a later one has left. */
	number = ++queue->sent;
	/* (Pointers are compared and never subtracted: that would need a capability more.) */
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

/* Whether a segment has no options but perhaps timestamps, so no numbers in them. */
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

/* Writes a number of a segment. Returns what that does to its checksum. */
static __always_inline __u64 renumbered(__u16 *at, __u32 number)
{
	__u32 old = WORD32(at), new = hf_htonl(number);

	WORD32(at) = new;
	return (__u64)(__u32)~old + new;
}

/* A number of 16 bits. The compiler knows that it is one, but Linux 5.10 has to see it. */
static __always_inline __u32 sixteen_bits(__u32 number)
{
	asm volatile("%0 &= 0xffff" : "+r"(number));
	return number;
}

/* Whether a packet is a segment. Its header's length was checked before, but Linux 5.10 has to see that again. */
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
			/* What is known of a session is in its client's count. */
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
	/* This program sends a frame back out only; the worker sends it out of another interface. */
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
			/* Another worker may have entered the session for which this one has parked a packet. */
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
	/* This clock may be a tick behind the worker's, whose word would then count for more than what came after. */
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
