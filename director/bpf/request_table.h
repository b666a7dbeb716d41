/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Gives each UDP request a local port of its own, and remembers the request's client until the reply arrives.
 *
 * An endpoint is a backend's address and port together with a LIP. Each endpoint has a ring of request ports, which
 * sessions do not use. All rings lie in one table, at offsets that a keyed hash selects, so they may overlap.
 *
 * A port stays reserved until its reply is overdue, or for a short time after the reply. A request may still take a
 * reserved port if an identifier tells the replies apart. Unanswered requests therefore cannot use up the ports.
 *
 * Request ports are the local ports from 1,024 up that have the bit 512 set, 32,256 for each endpoint. Sessions avoid
 * them towards every backend port that has received requests, so a reply belongs either to a session or to a request.
 * The table has 65,536 entries for all backends, and takes 8 MiB.
 *
 * No NAT can exclude arbitrarily late replies, so these rules give a bound:
 *
 * - Every request gets its own port, also from the same socket. A count of replies on one port would mistake a
 *   duplicate for the next answer.
 * - A port is reserved for 10 s, or until 1 s after its reply. The program tries the next two ports, and then two at
 *   random.
 * - A request with an identifier may take a reserved port, unless one of the port's last four requests had the same
 *   identifier. It prefers an answered request's port, and then the oldest. A request without an identifier gets a
 *   session instead.
 *
 * A DNS reply can therefore reach another client only after its port has been reserved for four further requests or has
 * been free, and then with a probability of 1 in 65,536. That client discards it, because it answers another question.
 */
#ifndef HOLDFAST_REQUEST_TABLE_H
#define HOLDFAST_REQUEST_TABLE_H

#include "flow_table.h"

/* These definitions are mirrored by director/src/fast_lane/requests.rs. */
#define REQUESTS 65536
#define REQUEST_PORT 0x200 /* the bit that is set in every request port */
#define AWAIT_MS 10000     /* the reservation for a reply */
#define LINGER_MS 1000     /* the reservation after a reply, for duplicates and further fragments */

/* The kinds of request. */
#define KIND_DNS 1
#define KIND_NTP 2
#define KIND_ANY 3 /* has no identifier */

/* The flags of a request. */
#define AWAITED 1  /* it has had no reply */
#define EXPECTED 2 /* its client was served before */
#define HELD 4     /* its port may not be taken while it is reserved */

#define RING 32768
#define FIRST_POSITION 512 /* lower positions would be privileged ports */
#define PORT_TRIES 4

/* Addresses, ports and identifiers are in the packet's byte order. IPv4 uses only the first cache line. */
struct request {
	/*
	 * A writer adds 1 to `claims`, and proceeds only if nobody else did so meanwhile. It then copies the result to
	 * `published`. The request is valid while both are equal. Linux 5.10 has no compare-and-swap.
	 */
	__u32 claims, published;
	__u32 due_ms; /* the end of the reservation */
	__u16 counter_slot;
	__u8 kind, flags;
	__u32 identifiers[2]; /* a reply must repeat one of them */
	__u32 client, vip;    /* the last words of the addresses */
	__u32 ports;          /* of the client and the VIP */
	__u32 endpoint;       /* the hash of the endpoint */
	__u64 recent;         /* 16 bits of each of the port's last four identifiers */
	__u64 last_hop;       /* the request's source MAC address, and above it the number of its interface */
	__u32 client_hash;
	__u32 reply_mtu;
	__u32 prefixes[2][4]; /* the first three words of the IPv6 addresses of the client and the VIP */
	__u32 padding[8];
};

SHARED(requests, REQUESTS, struct request);

static __always_inline __u32 port_at(__u32 position)
{
	return position / REQUEST_PORT * 2 * REQUEST_PORT + REQUEST_PORT + position % REQUEST_PORT;
}

static __always_inline __u32 position_of(__u32 port)
{
	return port / (2 * REQUEST_PORT) * REQUEST_PORT + port % REQUEST_PORT;
}

static __always_inline struct request *request_at(__u32 endpoint, __u32 position)
{
	return bpf_map_lookup_elem(&requests, &(__u32){ (endpoint + position) % REQUESTS });
}

/* The rest of a reservation, or 0. Another processor's clock may be ahead, and an old time may have wrapped around. */
static __always_inline __u32 reserved_ms(struct request *request, __u32 now)
{
	__u32 left = ONCE(request->due_ms) - now;

	return left <= AWAIT_MS + LINGER_MS ? left : 0;
}

/* Whether one of the four 16-bit fields of `recent` has this value. */
static __always_inline int is_recent(__u64 recent, __u16 identifier)
{
	const __u64 ones = 0x0001000100010001;
	__u64 difference = recent ^ identifier * ones;

	return ((difference - ones) & ~difference & ones << 15) != 0;
}

#define UNAVAILABLE 0xffff

/* The harm of giving a port to a new request: 0, or the time for which its reply would still be awaited. */
static __always_inline __u32 cost_of_taking(struct request *old, __u32 claims, __u8 kind, __u16 identifier, __u32 now)
{
	__u32 left = reserved_ms(old, now);
	__u8 flags = ONCE(old->flags);

	if (!left)
		return 0;
	if (kind == KIND_ANY || flags & HELD || claims != ONCE(old->published) || is_recent(old->recent, identifier))
		return UNAVAILABLE;
	return flags & AWAITED ? left : 0;
}

/*
 * Reserves the first harmless port of a few, or else the one whose reply is most overdue. Returns its request,
 * which the caller must fill in and publish, and leaves its position in `*position`. Returns 0 if no port is available.
 */
static __always_inline struct request *claim_port(__u32 endpoint, __u64 *cursor, __u8 kind, __u16 identifier, __u32 now,
						  __u32 *position, __u32 *claim)
{
	/* A random start keeps the processors' cursors apart. */
	__u32 next = *cursor ?: bpf_get_prandom_u32(), lowest = UNAVAILABLE;
	struct request *request;

#pragma nounroll
	for (int i = 0; i < PORT_TRIES && lowest; i++) {
		__u32 claims, cost;

		/* Leave a run of awaited ports, because another processor may just have taken them. */
		next = (i < PORT_TRIES / 2 ? next + 1 : bpf_get_prandom_u32()) % RING;
		next += next < FIRST_POSITION ? FIRST_POSITION : 0;
		request = request_at(endpoint, next);
		if (!request)
			return 0;
		claims = ONCE(request->claims);
		order_accesses();
		cost = cost_of_taking(request, claims, kind, identifier, now);
		if (cost < lowest) {
			lowest = cost;
			*position = next;
			*claim = claims + 1;
		}
	}
	*cursor = next;
	request = request_at(endpoint, *position);
	if (lowest == UNAVAILABLE || !request)
		return 0;
	/* Reserve before claiming, so that a processor which sees the claim leaves the port alone. */
	ONCE(request->due_ms) = now + AWAIT_MS;
	order_accesses();
	__sync_fetch_and_add(&request->claims, 1);
	order_accesses();
	return ONCE(request->claims) == *claim ? request : 0;
}

static __always_inline void publish(struct request *request, __u32 claim)
{
	order_accesses();
	ONCE(request->published) = claim;
}

#endif
