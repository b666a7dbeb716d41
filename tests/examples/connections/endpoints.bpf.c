/*
 * Clients and backends at a balancer's bridge port, whose interface index is LINK. They exchange the ten packets of a
 * short Linux connection: the handshake, a request, a reply and both FINs, the backend's first. Alternatively, they
 * exchange a DNS query and its reply.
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
enum { TCP = 6, UDP = 17 };
enum { DNS_REPLY = 0x8000, DNS_RECURSION_DESIRED = 0x100 };
enum { CLOSED, SYN_SENT, REQUESTED, ANSWERED, FIN_SENT };
enum { HEADERS = 54, TAIL = 12, LENGTH = HEADERS + TAIL, MESSAGE = 0x21212121, RETRIES = 5 };
/* A connection's number determines its client's address in 10.94.0.0/16 and its port. */
enum { CLIENTS = 1 << 22, CLIENT_NET = 0x0a5e, FIRST_PORT = 10000, PORT_SPREAD = 50000 };

#define CLIENT_MAC ((const __u16[]){ N16(0x0200), N16(CLIENT_NET), 0 })

/* Segments and datagrams have the same length. */
struct frame {
	__u16 alignment, to_mac[3], from_mac[3], type;
	__u16 version, length, id, fragment;
	__u8 ttl, protocol;
	__u16 ip_sum;
	__u32 from, to;
	__u16 from_port, to_port;
	union {
		/* The tail holds data if PSH is set, and otherwise TCP options. */
		struct {
			__u32 seq, ack;
			__u8 offset, flags;
			__u16 window, sum, urgent;
			__u32 tail[3];
		};
		struct {
			__u16 udp_length, udp_sum;
			__u16 dns_id, dns_flags, questions, records[3];
			__u32 question[3];
		};
	};
};

/* The name a.test, the type A and the class IN. */
#define QUESTION ((const __u32[]){ N32(0x01610474), N32(0x65737400), N32(0x00010001) })

/* A DNS client keeps its query's ID in `seq`. */
struct client {
	__u32 seq, ack, opened_ms, stage;
};

/* User space reads the first field. `retried` is the next connection for each of the retransmission times. */
struct counters {
	__u32 answered, opened, retried[RETRIES];
};

ARRAY(clients, struct client, CLIENTS);
ARRAY(counters, struct counters, 1);

INLINE struct client *client(__u32 number)
{
	return lookup(&clients, &(__u32){ number % CLIENTS });
}

INLINE void set_source(struct frame *f, __u32 number)
{
	__u32 host = number & 0xffff;

	f->from = N32(CLIENT_NET << 16 | host);
	f->from_port = N16(FIRST_PORT + host % PORT_SPREAD + (number % CLIENTS >> 16));
}

INLINE struct client *recipient(struct frame *f)
{
	__u32 host = N32(f->to) & 0xffff;

	return client((N16(f->to_port) - FIRST_PORT - host % PORT_SPREAD) << 16 | host);
}

INLINE __u16 checksum(__u16 *words, int count, __u32 sum)
{
	for (int i = 0; i < count; i++)
		sum += words[i];
	sum = (sum & 0xffff) + (sum >> 16);
	return ~(sum + (sum >> 16));
}

/* Completes the IP header, and returns the transport checksum. Its field must be zero. */
INLINE __u16 finish_ip(struct frame *f, int protocol)
{
	f->type = N16(0x800), f->version = N16(0x4500), f->length = N16(52), f->fragment = N16(0x4000);
	f->ttl = 64, f->protocol = protocol, f->ip_sum = 0;
	f->ip_sum = checksum(&f->version, 10, 0);
	return checksum((__u16 *)&f->from, 20, N16(32 + protocol));
}

/* Completes a DNS message that has its addresses, ports and ID, and writes it to the packet. */
INLINE void write_dns(struct __sk_buff *skb, struct frame *f, int flags)
{
	f->udp_length = N16(32), f->udp_sum = 0;
	f->dns_flags = N16(flags | DNS_RECURSION_DESIRED), f->questions = N16(1);
	for (int i = 0; i < 3; i++)
		f->records[i] = 0, f->question[i] = QUESTION[i];
	f->udp_sum = finish_ip(f, UDP) ?: 0xffff;
	store(skb, 0, f->to_mac, LENGTH, 0);
}

/* Completes a segment that has its addresses, ports and sequence numbers, and writes it to the packet. */
INLINE void write(struct __sk_buff *skb, struct frame *f, int flags)
{
	f->sum = 0;
	f->flags = flags, f->window = 0xffff, f->offset = flags & PSH ? 0x50 : 0x80;
	/* A SYN has the options MSS, SACK and window scale. Other segments without data have timestamps. */
	f->tail[0] = flags & PSH ? MESSAGE : flags & SYN ? N32(0x020405b4) : N32(0x0101080a);
	f->tail[1] = flags & SYN ? N32(0x01010402) : 0;
	f->tail[2] = flags & SYN ? N32(0x01030307) : 0;
	f->sum = finish_ip(f, TCP);
	store(skb, 0, f->to_mac, LENGTH, 0);
}

/* With direct server return, a backend's segment bypasses the balancer, and enters `answer` again. */
INLINE int direction(struct frame *f)
{
	return f->from_port == N16(DSR_PORT) ? BPF_F_INGRESS : 0;
}

INLINE void send(struct __sk_buff *skb, struct frame *f, int flags)
{
	write(skb, f, flags);
	send_copy(skb, LINK, direction(f));
}

INLINE int send_last(struct __sk_buff *skb, struct frame *f, int flags)
{
	write(skb, f, flags);
	return redirect(LINK, direction(f));
}

INLINE void send_as(struct __sk_buff *skb, struct frame *f, __u32 number, struct client *c, int flags)
{
	set_source(f, number);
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

/* Sends one query to the destination of the packet, which user space supplies. Queries are not repeated. */
SEC("classifier")
int send_query(struct __sk_buff *skb)
{
	struct counters *n = lookup(&counters, &(__u32){ 0 });
	struct frame f = {};
	struct client *c;

	if (!n || load(skb, 0, f.to_mac, HEADERS) || !(c = client(n->opened)))
		return TC_ACT_SHOT;
	f.dns_id = random();
	*c = (struct client){ .seq = f.dns_id, .stage = REQUESTED };
	set_source(&f, n->opened++);
	write_dns(skb, &f, 0);
	send_copy(skb, LINK, 0);
	return TC_ACT_OK;
}

/* Backends answer without records. A client counts the first reply that repeats its ID and question. */
INLINE int as_dns_endpoint(struct __sk_buff *skb, struct frame *in, struct frame *f, int is_for_client)
{
	struct counters *n = lookup(&counters, &(__u32){ 0 });
	struct client *c;

	for (int i = 0; i < 3; i++)
		if (in->question[i] != QUESTION[i])
			return TC_ACT_SHOT;
	if (!n || is_for_client != !!(in->dns_flags & N16(DNS_REPLY)))
		return TC_ACT_SHOT;
	if (!is_for_client) {
		f->dns_id = in->dns_id;
		write_dns(skb, f, DNS_REPLY);
		return redirect(LINK, 0);
	}
	if ((c = recipient(in)) && c->stage == REQUESTED && c->seq == in->dns_id && in->from_port == N16(DNS_PORT))
		c->stage = CLOSED, __sync_fetch_and_add(&n->answered, 1);
	return TC_ACT_SHOT;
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
	struct client *c = recipient(in);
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

/* Answers the balancer's packets for the clients and for the backends' ports. All other frames continue to the bridge. */
SEC("classifier")
int answer(struct __sk_buff *skb)
{
	struct frame in = {}, f = {};

	if (load(skb, 0, in.to_mac, HEADERS) || in.type != N16(0x800) || (in.protocol != TCP && in.protocol != UDP))
		return TC_ACT_OK;
	int is_for_client = N32(in.to) >> 16 == CLIENT_NET;
	int is_direct = in.to_port == N16(DSR_PORT);

	if (!is_for_client && !is_direct && in.to_port != N16(in.protocol == UDP ? DNS_PORT : BACKEND_PORT))
		return TC_ACT_OK;
	if (load(skb, skb->len - TAIL, in.tail, TAIL) || (skb->len != LENGTH && resize(skb, LENGTH, 0)))
		return TC_ACT_SHOT;
	for (int i = 0; i < 3; i++)
		f.to_mac[i] = in.from_mac[i], f.from_mac[i] = in.to_mac[i];
	f.from = in.to, f.to = in.from, f.from_port = in.to_port, f.to_port = in.from_port;
	if (in.protocol == UDP)
		return as_dns_endpoint(skb, &in, &f, is_for_client);
	/* The client answers to the source of a frame, so a direct reply must seem to come from the balancer. */
	for (int i = 0; is_direct && i < 3; i++)
		f.to_mac[i] = CLIENT_MAC[i], f.from_mac[i] = in.from_mac[i];
	__u32 data = N16(in.length) - 20 - (in.offset >> 2);

	f.seq = in.ack, f.ack = N32(N32(in.seq) + data + !!(in.flags & (SYN | FIN)));
	return is_for_client ? as_client(skb, &in, &f, data) : as_backend(skb, &in, &f, data);
}
