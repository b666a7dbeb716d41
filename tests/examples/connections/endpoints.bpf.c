/*
 * Clients and backends at a balancer's bridge port, whose interface index is LINK. They exchange the ten packets of a
 * short Linux connection: the handshake, a request, a reply and both FINs, the backend's first.
 */
#include <linux/bpf.h>
#include <linux/pkt_cls.h>

#define SEC(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define N16 __builtin_bswap16
#define N32 __builtin_bswap32
#define ARRAY(name, of, length)                     \
	struct {                                    \
		int (*type)[BPF_MAP_TYPE_ARRAY];    \
		int (*max_entries)[length];         \
		__u32 *key;                         \
		of *value;                          \
	} name SEC(".maps")

static void *(*const lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static __u64 (*const now_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;
static __u32 (*const random)(void) = (void *)BPF_FUNC_get_prandom_u32;
static long (*const load)(void *skb, __u32 at, void *to, __u32 length) = (void *)BPF_FUNC_skb_load_bytes;
static long (*const store)(void *skb, __u32 at, void *from, __u32 length, __u64 flags) = (void *)BPF_FUNC_skb_store_bytes;
static long (*const resize)(void *skb, __u32 length, __u64 flags) = (void *)BPF_FUNC_skb_change_tail;
static long (*const redirect)(__u32 link, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const send_copy)(void *skb, __u32 link, __u64 flags) = (void *)BPF_FUNC_clone_redirect;

char license_text[] SEC("license") = "Apache-2.0";

enum { FIN = 1, SYN = 2, RST = 4, PSH = 8, ACK = 16 };
enum { CLOSED, SYN_SENT, REQUESTED, ANSWERED, FIN_SENT };
enum { HEADERS = 54, TAIL = 12, LENGTH = HEADERS + TAIL, MESSAGE = 0x21212121, RETRIES = 5 };
/* A connection's number determines its client's address in 10.94.0.0/16 and its port. */
enum { CLIENTS = 1 << 22, CLIENT_NET = 0x0a5e, FIRST_PORT = 10000, PORT_SPREAD = 50000 };

/* The tail holds data if PSH is set, and otherwise TCP options. */
struct frame {
	__u16 alignment, to_mac[3], from_mac[3], type;
	__u16 version, length, id, fragment;
	__u8 ttl, protocol;
	__u16 ip_sum;
	__u32 from, to;
	__u16 from_port, to_port;
	__u32 seq, ack;
	__u8 offset, flags;
	__u16 window, sum, urgent;
	__u32 tail[3];
};

struct client {
	__u32 seq, ack, opened_ms, stage;
};

/* User space reads the first two fields. `retried` is the next connection for each of the retransmission times. */
struct counters {
	__u32 opened, answered, retried[RETRIES];
};

ARRAY(clients, struct client, CLIENTS);
ARRAY(counters, struct counters, 1);

INLINE struct client *client(__u32 number)
{
	return lookup(&clients, &(__u32){ number % CLIENTS });
}

INLINE __u16 checksum(__u16 *words, int count, __u32 sum)
{
	for (int i = 0; i < count; i++)
		sum += words[i];
	sum = (sum & 0xffff) + (sum >> 16);
	return ~(sum + (sum >> 16));
}

/* Completes a frame that has its addresses, ports and sequence numbers, and writes it to the packet. */
INLINE void write(struct __sk_buff *skb, struct frame *f, int flags)
{
	f->type = N16(0x800), f->version = N16(0x4500), f->length = N16(52), f->fragment = N16(0x4000);
	f->ttl = 64, f->protocol = 6, f->ip_sum = f->sum = 0;
	f->flags = flags, f->window = 0xffff, f->offset = flags & PSH ? 0x50 : 0x80;
	/* A SYN has the options MSS, SACK and window scale. Other segments without data have timestamps. */
	f->tail[0] = flags & PSH ? MESSAGE : flags & SYN ? N32(0x020405b4) : N32(0x0101080a);
	f->tail[1] = flags & SYN ? N32(0x01010402) : 0;
	f->tail[2] = flags & SYN ? N32(0x01030307) : 0;
	f->ip_sum = checksum(&f->version, 10, 0);
	f->sum = checksum((__u16 *)&f->from, 20, N16(32 + 6));
	store(skb, 0, f->to_mac, LENGTH, 0);
}

INLINE void send(struct __sk_buff *skb, struct frame *f, int flags)
{
	write(skb, f, flags);
	send_copy(skb, LINK, 0);
}

INLINE int send_last(struct __sk_buff *skb, struct frame *f, int flags)
{
	write(skb, f, flags);
	return redirect(LINK, 0);
}

INLINE void send_as(struct __sk_buff *skb, struct frame *f, __u32 number, struct client *c, int flags)
{
	__u32 host = number & 0xffff;

	f->from = N32(CLIENT_NET << 16 | host);
	f->from_port = N16(FIRST_PORT + host % PORT_SPREAD + (number % CLIENTS >> 16));
	f->seq = c->seq, f->ack = c->ack;
	send(skb, f, flags);
}

/*
 * Opens one connection to the destination of the packet, which user space supplies. Also checks one older connection for
 * each retransmission time, which keeps pace as long as the rate does not fall. SYNs are repeated after 1 and 3 s.
 */
SEC("classifier")
int open_connection(struct __sk_buff *skb)
{
	const __u32 delays_ms[RETRIES] = { 250, 1000, 1500, 3000, 3500 }, now_ms = now_ns() / 1000000;
	struct counters *n = lookup(&counters, &(__u32){ 0 });
	struct frame f = {};
	struct client *c;

	if (!n || load(skb, 0, f.to_mac, HEADERS) || !(c = client(n->opened)))
		return TC_ACT_SHOT;
	*c = (struct client){ random(), 0, now_ms, SYN_SENT };
	send_as(skb, &f, n->opened++, c, SYN);
#pragma unroll
	for (int i = 0; i < RETRIES; i++) {
		if (!(c = client(n->retried[i])) || now_ms - c->opened_ms < delays_ms[i])
			continue;
		int flags = c->stage == SYN_SENT ? i % 2 * SYN : c->stage == FIN_SENT ? FIN | ACK : PSH | ACK;

		if (flags && c->stage != CLOSED)
			send_as(skb, &f, n->retried[i], c, flags);
		n->retried[i]++;
	}
	return TC_ACT_OK;
}

/* Backends keep no state. They acknowledge data other than the request, such as a PROXY header. */
INLINE int as_backend(struct __sk_buff *skb, struct frame *in, struct frame *f, __u32 data)
{
	if (in->flags & SYN) {
		f->seq = in->seq * 2654435761u;
		return send_last(skb, f, SYN | ACK);
	}
	if (in->flags & RST || (!data && !(in->flags & FIN)))
		return TC_ACT_SHOT;
	if (!data || in->tail[0] != MESSAGE)
		return send_last(skb, f, ACK);
	send(skb, f, ACK);
	send(skb, f, PSH | ACK);
	f->seq = N32(N32(f->seq) + TAIL);
	return send_last(skb, f, FIN | ACK);
}

INLINE int as_client(struct __sk_buff *skb, struct frame *in, struct frame *f, __u32 data)
{
	__u32 host = N32(in->to) & 0xffff;
	struct client *c = client((N16(in->to_port) - FIRST_PORT - host % PORT_SPREAD) << 16 | host);
	struct counters *n = lookup(&counters, &(__u32){ 0 });

	if (!n || !c || c->stage == CLOSED)
		return TC_ACT_SHOT;
	if (in->flags & RST) {
		c->stage = CLOSED;
	} else if (in->flags & SYN) {
		if (c->stage != SYN_SENT)
			return TC_ACT_SHOT;
		c->stage = REQUESTED, c->seq = f->seq, c->ack = f->ack;
		send(skb, f, ACK);
		return send_last(skb, f, PSH | ACK);
	} else if (data) {
		if (c->stage == REQUESTED)
			c->stage = ANSWERED, __sync_fetch_and_add(&n->answered, 1);
		return send_last(skb, f, ACK);
	} else if (in->flags & FIN && c->stage >= ANSWERED) {
		c->stage = FIN_SENT, c->seq = f->seq, c->ack = f->ack;
		return send_last(skb, f, FIN | ACK);
	} else if (c->stage == FIN_SENT && f->seq != c->seq) {
		c->stage = CLOSED;
	}
	return TC_ACT_SHOT;
}

/* Answers the balancer's segments for the clients and for BACKEND_PORT. All other frames continue to the bridge. */
SEC("classifier")
int answer(struct __sk_buff *skb)
{
	struct frame in = {}, f = {};

	if (load(skb, 0, in.to_mac, HEADERS) || in.type != N16(0x800) || in.protocol != 6)
		return TC_ACT_OK;
	int is_for_client = N32(in.to) >> 16 == CLIENT_NET;
	__u32 data = N16(in.length) - 20 - (in.offset >> 2);

	if (!is_for_client && in.to_port != N16(BACKEND_PORT))
		return TC_ACT_OK;
	if (load(skb, skb->len - TAIL, in.tail, TAIL) || (skb->len != LENGTH && resize(skb, LENGTH, 0)))
		return TC_ACT_SHOT;
	for (int i = 0; i < 3; i++)
		f.to_mac[i] = in.from_mac[i], f.from_mac[i] = in.to_mac[i];
	f.from = in.to, f.to = in.from, f.from_port = in.to_port, f.to_port = in.from_port;
	f.seq = in.ack, f.ack = N32(N32(in.seq) + data + !!(in.flags & (SYN | FIN)));
	return is_for_client ? as_client(skb, &in, &f, data) : as_backend(skb, &in, &f, data);
}
