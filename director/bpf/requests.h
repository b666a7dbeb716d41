/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Forwards independent UDP requests and their replies with full NAT, without a session. Any request that this code
 * declines gets a session from a worker. Any reply that it declines also goes to a worker, which reads the same table
 * of requests.
 *
 * This code runs before the lookup in the flow table, whose cache miss would be a large part of the cost. The daemon
 * writes the listeners and their backends into a plan (plan.h), and request_table.h has the rules for local ports.
 */
#ifndef HOLDFAST_REQUESTS_H
#define HOLDFAST_REQUESTS_H

#include "loopback.h"
#include "plan.h"
#include "request_table.h"

PLAN(request_plan, request_pages);

/* One bit for each port number. They spare other datagrams the lookups. */
struct port_bits {
	__u64 of_listeners[1024];
	__u64 of_backends[1024];
};

SHARED(request_ports, 1, struct port_bits);

/* One CPU's counters for a counter slot. */
struct request_counts {
	__u64 requests;
	__u64 expected; /* requests of clients that were served before */
	__u64 replied;  /* the first replies to those */
	__u64 cursor;   /* the last position in the backend's ring, or the turn of a listener */
};

SHARED(request_counts, COUNTER_SLOTS, struct request_counts); /* resized to COUNTER_SLOTS per CPU */

/*
 * The clients that were served, as in director/src/counter_slots/clients.rs. An entry holds the high bits of the client's
 * hash, and counts its replies up to REGULAR.
 */
#define REGULAR 2

struct served_clients {
	__u16 entries[65536];
};

SHARED(served_clients, 1, struct served_clients);

/* A datagram's way through this file. */
struct passage {
	struct rewrite r;
	struct egress egress;
	__u64 next_mac;
	__u32 length, now, counter_slot;
};

static __always_inline int has_port(__u64 *bits, __u16 port)
{
	__u64 index = hf_htons(port) / 64;

	asm volatile("%0 &= 1023" : "+r"(index));
	return ONCE(bits[index]) >> hf_htons(port) % 64 & 1;
}

static __always_inline struct request_counts *counts_of(__u32 counter_slot)
{
	return bpf_map_lookup_elem(&request_counts, &(__u32){ bpf_get_smp_processor_id() * COUNTER_SLOTS + counter_slot });
}

/* Returns the number of replies that a client has had, up to REGULAR, and then adds `replies`. */
static __always_inline __u32 count_replies(__u32 client_hash, const int replies)
{
	struct served_clients *served = bpf_map_lookup_elem(&served_clients, &(__u32){ 0 });
	__u16 tag = client_hash >> 16 & ~3, *entry, before;

	if (!served)
		return 0;
	entry = ELEMENT(served->entries, client_hash);
	before = ONCE(*entry) ^ tag;
	if (before > REGULAR)
		before = 0;
	if (replies && before < REGULAR)
		ONCE(*entry) = tag + before + replies;
	return before;
}

/* The hash of two addresses and of one port. The other half of `ports` is 0. */
static __always_inline __u32 hash_ends(const __u32 *source, const __u32 *destination, __u32 ports, const int is_v6)
{
	struct flow_key key = { source[is_v6 ? 3 : 0], destination[is_v6 ? 3 : 0], ports };
	__u64 prefixes = 0;

#pragma unroll
	for (int i = 0; i < (is_v6 ? 3 : 0); i++)
		prefixes = mix_hash(hash_pair(prefixes, source[i], destination[i], 0));
	return flow_hash(prefixes, &key, UDP);
}

#define SOURCE(ip, is_v6) ((__u32 *)((ip) + ((is_v6) ? 8 : 12)))
#define DESTINATION(ip, is_v6) ((__u32 *)((ip) + ((is_v6) ? 24 : 16)))
#define PAYLOAD(is_v6) (LINK_LEN + IP_LEN(is_v6) + 8)

/* The offsets of the fractions of NTP's timestamps (RFC 5905 section 7.3). */
#define NTP_ORIGIN 28
#define NTP_RECEIVE 36
#define NTP_TRANSMIT 44
#define NTP_LEN 48
#define DNS_HEADER_LEN 12

/*
 * Reads a request's identifiers. Fails unless the datagram is a usual request of its kind, because VPNs also use the
 * ports of DNS and NTP, and their replies repeat nothing.
 */
static __always_inline int identify_request(struct context *ctx, __u8 kind, __u32 length, __u32 *identifiers,
					    const int is_v6)
{
	__u32 head[3];

	identifiers[0] = identifiers[1] = 0;
	if (kind == KIND_ANY)
		return 1;
	if (length < IP_LEN(is_v6) + 8 + (kind == KIND_DNS ? DNS_HEADER_LEN : NTP_LEN) ||
	    !read_at(ctx, PAYLOAD(is_v6), head, sizeof(head)))
		return 0;
	if (kind == KIND_DNS) {
		identifiers[0] = identifiers[1] = *(__u16 *)head;
		/* A standard query with one question and at most three additional records (RFC 1035 section 4.1.1). */
		return !((head[0] & hf_htonl(0xf800)) | (head[1] ^ hf_htonl(0x10000)) | (head[2] & hf_htonl(~3)));
	}
	/* A client of version 3 or 4, with a stratum below 32, and a root delay and dispersion below 256 s. */
	if ((__u8)((*(__u8 *)head & 0x3f) - 0x1b) & ~8 || (head[0] & hf_htonl(0xe00000)) | ((head[1] | head[2]) & hf_htonl(0xff000000)) ||
	    !read_at(ctx, PAYLOAD(is_v6) + NTP_RECEIVE, head, sizeof(head)))
		return 0;
	/* In interleaved mode, the reply repeats the receive timestamp instead (RFC 9769). */
	identifiers[0] = head[2];
	identifiers[1] = head[0] ?: head[2];
	return 1;
}

static __always_inline int repeats_identifier(struct context *ctx, struct request *request, const int is_v6)
{
	__u8 kind = ONCE(request->kind);
	__u32 word;

	if (kind == KIND_DNS && read_at(ctx, PAYLOAD(is_v6), &word, sizeof(word)))
		return *(__u16 *)&word == request->identifiers[0];
	if (kind == KIND_NTP && read_at(ctx, PAYLOAD(is_v6) + NTP_ORIGIN, &word, sizeof(word)))
		return word == request->identifiers[0] || word == request->identifiers[1];
	return kind == KIND_ANY;
}

/* Whether a listener's lists deny the sender of a request. */
static __always_inline int denies_request(void *ip, __u16 port, const int is_v6)
{
	struct source source __attribute__((aligned(8))) = { .protocol = UDP };
	struct address vip __attribute__((aligned(8)));
	__u32 *kind;

#pragma unroll
	for (int half = 0; half < 2; half++) {
		WORD64(source.address.words + 2 * half) = address_half(ip, 0, half, is_v6);
		WORD64(vip.words + 2 * half) = address_half(ip, 1, half, is_v6);
	}
	kind = bpf_map_lookup_elem(&addresses, &vip);
	return kind && is_denied(&vip, *kind, &source, port);
}

/* The outcomes of `begin_exchange` and `end_exchange`. */
enum decision { DECLINED, FORWARDED, DENIED };

/* Chooses a request's backend and local port. */
static __always_inline enum decision begin_exchange(struct context *ctx, struct link_fields *link, struct passage *way,
						    const int is_v6)
{
	struct plan *plan = bpf_map_lookup_elem(&request_plan, &(__u32){ 0 });
	__u32 identifiers[2], index, endpoint, position = 0, claim = 0, port;
	void *ip = link + 1;
	struct udp_fields *udp = ip + IP_LEN(is_v6);
	const struct plan_listener *listener;
	const struct plan_target *target;
	struct request_counts *counts;
	struct request *request;
	__u64 version, number;
	__u16 reply_mtu;
	__u8 kind;

	if (!plan || !(version = ONCE(plan->version)))
		return DECLINED;
	order_accesses();
	index = find_listener(&request_pages, ip, udp->ports[1], is_v6);
	if (index >= PLAN_LISTENERS)
		return DECLINED;
	listener = ELEMENT(plan->listeners, index);
	kind = listener->kind;
	reply_mtu = listener->reply_mtu;
	/* The reply returns to the request's MAC address, which does not work for this machine's own clients. */
	if (is_own_mac(ctx, link->macs + 3) || !identify_request(ctx, kind, way->length, identifiers, is_v6) ||
	    is_steered(ctx, LINK_LEN + (is_v6 ? 8 : 12), is_v6 ? 16 : 4))
		return DECLINED;
	if (listener->has_lists && denies_request(ip, udp->ports[1], is_v6))
		return DENIED;

	/* The hash of an address alone is the same for TCP and UDP. */
	if (!listener->rotates)
		number = maglev_hash(plan->hash_key, ip, hf_htons(udp->ports[0]) & listener->port_mask,
				     TCP + ((UDP - TCP) & listener->port_mask), is_v6);
	else if ((counts = counts_of(listener->turn_slot)))
		number = counts->cursor++;
	else
		return DECLINED;
	target = find_target(plan, listener, number);
	__builtin_memcpy(way->r.source, target->source, 16);
	__builtin_memcpy(way->r.destination, target->destination, 16);
	port = hf_htons(target->port) ?: udp->ports[1];
	way->next_mac = target->hop.head;
	way->counter_slot = target->counter_slot;
	if (way->length > target->hop.mtu || !choose_egress(ctx, target->hop.port, &way->egress) ||
	    !is_plan_unchanged(plan, version) || !(counts = counts_of(way->counter_slot)))
		return DECLINED;

	endpoint = hash_ends(way->r.destination + (is_v6 ? 0 : 3), way->r.source + (is_v6 ? 0 : 3), port, is_v6);
	request = claim_port(endpoint, &counts->cursor, kind, identifiers[0], way->now, &position, &claim);
	if (!request)
		return DECLINED;
	request->client_hash = hash_ends(SOURCE(ip, is_v6), DESTINATION(ip, is_v6), udp->ports[1], is_v6);
	index = count_replies(request->client_hash, 0) / REGULAR;
	request->counter_slot = way->counter_slot;
	request->kind = kind;
	request->flags = AWAITED | index * EXPECTED | kind / KIND_ANY * HELD;
	request->identifiers[0] = identifiers[0];
	request->identifiers[1] = identifiers[1];
	request->client = SOURCE(ip, is_v6)[is_v6 ? 3 : 0];
	request->vip = DESTINATION(ip, is_v6)[is_v6 ? 3 : 0];
	request->ports = WORD32(udp);
	request->endpoint = endpoint;
	request->recent = request->recent << 16 | (__u16)identifiers[0];
	request->last_hop = read_mac(link->macs + 3) | (__u64)port_number(ctx) << 48;
	request->reply_mtu = reply_mtu;
#pragma unroll
	for (int i = 0; i < (is_v6 ? 3 : 0); i++) {
		request->prefixes[0][i] = SOURCE(ip, 1)[i];
		request->prefixes[1][i] = DESTINATION(ip, 1)[i];
	}
	publish(request, claim);
	counts->requests++;
	counts->expected += index;
	way->r.ports = port << 16 | hf_htons(port_at(position));
	way->r.from_backend = 0;
	return FORWARDED;
}

/* Finds the request to which a datagram replies. */
static __always_inline enum decision end_exchange(struct context *ctx, void *ip, struct passage *way, const int is_v6)
{
	struct udp_fields *udp = ip + IP_LEN(is_v6);
	__u32 endpoint = hash_ends(SOURCE(ip, is_v6), DESTINATION(ip, is_v6), udp->ports[0], is_v6), claim, client_hash;
	struct request *request = request_at(endpoint, position_of(hf_htons(udp->ports[1])));
	struct request_counts *counts;
	__u8 flags;

	if (!request)
		return DECLINED;
	claim = ONCE(request->published);
	order_accesses();
	if (request->endpoint != endpoint || !reserved_ms(request, way->now) || way->length > request->reply_mtu ||
	    !repeats_identifier(ctx, request, is_v6))
		return DECLINED;
#pragma unroll
	for (int i = 0; i < (is_v6 ? 3 : 0); i++) {
		way->r.destination[i] = request->prefixes[0][i];
		way->r.source[i] = request->prefixes[1][i];
	}
	way->r.destination[3] = request->client;
	way->r.source[3] = request->vip;
	way->r.ports = request->ports << 16 | request->ports >> 16;
	way->r.from_backend = 1;
	way->next_mac = request->last_hop;
	way->counter_slot = request->counter_slot;
	client_hash = request->client_hash;
	flags = request->flags;
	order_accesses();
	if (ONCE(request->claims) != claim || !choose_egress(ctx, way->next_mac >> 48, &way->egress))
		return DECLINED;
	if (flags & AWAITED && (counts = counts_of(way->counter_slot))) {
		ONCE(request->flags) = flags & ~AWAITED;
		ONCE(request->due_ms) = way->now + LINGER_MS;
		counts->replied += (flags & EXPECTED) / EXPECTED;
		count_replies(client_hash, 1);
	}
	return FORWARDED;
}

static __always_inline int forward_exchange_of(struct context *ctx, const int is_v6)
{
	struct link_fields *link = frame_data(ctx);
	void *ip = link + 1, *end = frame_end(ctx);
	struct udp_fields *udp = ip + IP_LEN(is_v6);
	enum decision decision = DECLINED;
	struct control *control_block;
	struct cpu_stats *cpu_stats;
	struct port_bits *ports;
	__u32 zero = 0, cpu;
	struct passage way;
	int may_be_reply;
	__u64 old, new;

	if ((void *)(udp + 1) > end || *(__u8 *)(ip + (is_v6 ? 6 : 9)) != UDP ||
	    !(ports = bpf_map_lookup_elem(&request_ports, &zero)))
		return -1;
	may_be_reply = udp->ports[1] & hf_htons(REQUEST_PORT) && udp->ports[1] & hf_htons(0xfc00) &&
		       has_port(ports->of_backends, udp->ports[0]);
	if (!may_be_reply && !has_port(ports->of_listeners, udp->ports[1]))
		return -1;

	cpu = bpf_get_smp_processor_id();
	cpu_stats = bpf_map_lookup_elem(&tallies, &cpu);
	control_block = bpf_map_lookup_elem(&control, &zero);
	way = (struct passage){ .length = packet_len(ip, is_v6) };
	if (!cpu_stats || !control_block || SHAPE(ctx, extra) || is_for_other_mac(ctx, link) ||
	    !is_plain_header(ip, UDP, is_v6) || (is_v6 && (*(__u8 *)ip >> 4 != 6 || !udp->checksum)) ||
	    way.length < IP_LEN(is_v6) + 8 || way.length != IP_LEN(is_v6) + hf_htons(udp->length) ||
	    way.length > 0xffff || !frame_holds(ctx, way.length) || cached_now_ms(cpu_stats) >= ONCE(control_block->lease))
		return -1;
	way.now = cpu_stats->now;
	if (may_be_reply)
		decision = end_exchange(ctx, ip, &way, is_v6);
	if (decision == DECLINED)
		decision = begin_exchange(ctx, link, &way, is_v6);
	if (decision != FORWARDED)
		return decision == DENIED ? count(DROPPED_DENIED, drop_verdict(ctx)) : -1;

	old = address_sum(ip, 0, is_v6) + address_sum(ip, 1, is_v6);
	new = is_v6 ? sum_words(way.r.source, 8) : (__u64)way.r.source[3] + way.r.destination[3];
	way.r.to_v6 = is_v6;
	way.r.ip_delta = checksum_delta(old, new + TTL_DELTA);
	way.r.l4_delta = checksum_delta(old + WORD32(udp), new + way.r.ports);
	if ((ctx->hook == AT_TC ? apply_with_offloads(ctx, &way.r, way.length, UDP, is_v6) :
				  apply(ctx, &way.r, way.length, UDP, is_v6)) != APPLIED)
		return count(DROPPED_UNSENT, drop_verdict(ctx));
	link = frame_data(ctx);
	if ((void *)(link + 1) > frame_end(ctx))
		return count(DROPPED_UNSENT, drop_verdict(ctx));
	write_mac(link->macs, way.next_mac);
	write_mac(link->macs + 3, way.egress.mac);
	cpu_stats->requests += !way.r.from_backend;
	count_packets(cpu_stats, cpu * COUNTER_SLOTS + way.counter_slot, way.r.from_backend, 1, LINK_LEN + way.length);
	return send_frame(ctx, cpu_stats, way.egress.ifindex);
}

/* Forwards a request or its reply. Returns -1 for any other packet. */
static __always_inline int forward_exchange(struct context *ctx)
{
	struct link_fields *link = frame_data(ctx);

	if (!setup.enabled || (void *)(link + 1) > frame_end(ctx))
		return -1;
	if (link->type == hf_htons(ETHERTYPE_IPV4))
		return forward_exchange_of(ctx, 0);
	return link->type == hf_htons(ETHERTYPE_IPV6) ? forward_exchange_of(ctx, 1) : -1;
}

#endif
