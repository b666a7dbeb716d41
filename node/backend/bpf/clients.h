/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/*
 * Recovers the client address of a full-NAT connection, whose source is one of the directors' local IPs (LIPs).
 * Directors send the address in a TCP option (TOA) on the segment that completes the handshake: kind 254, length 8 or
 * 20, port, address. The address is stored with the socket, and accept() and getpeername() return it.
 *
 * Programs written for a TOA kernel module can call getsockopt() with the options below. Both fail with ENOPROTOOPT if
 * no address is available. Options 1346 and 2048 are unsupported, because BPF cannot read the caller's buffer.
 */
#ifndef HOLDFAST_BACKEND_CLIENTS_H
#define HOLDFAST_BACKEND_CLIENTS_H

#include "maps.h"

#define OPTION_END 0
#define OPTION_NOP 1
#define OPTION_TOA 254
#define TOA_IPV4 8
#define TOA_IPV6 20

/* Option numbers for getsockopt(IPPROTO_IP, ...), and the layouts of their results. */
#define GET_CLIENT 1345      /* family (host order), port, address; as in the kgwttm module */
#define GET_IPV6_CLIENT 4096 /* address, port, padding; as in the DPVS module, for IPv6 clients of IPv4 sockets */
#define RESULT_BYTES 20

/* Context fields may only be accessed one at a time, at fixed offsets. This stops clang from merging accesses. */
#define COMPILER_BARRIER() asm volatile("" ::: "memory")

struct client {
	struct address address;
	__u16 port; /* network order */
	__u16 family;
};

struct {
	PINNED;
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct client);
} clients SEC(".maps");

/* Reads the first TOA option of the segment. */
static __always_inline int read_toa(struct bpf_sock_ops *ops, struct client *client)
{
	__u8 *tcp = ops->skb_data, *end = ops->skb_data_end;
	__u32 length, at = 20;

	if (tcp + 20 > end)
		return 0;
	length = (tcp[12] >> 4) * 4;
	/* There are at most 40 bytes of options, and seldom more than ten options including padding. */
	for (int i = 0; i < 20 && at < length; i++) {
		__u8 *option = tcp + (at & 63);

		if (option + 2 > end || option[0] == OPTION_END)
			return 0;
		if (option[0] == OPTION_NOP) {
			at += 1;
			continue;
		}
		if (option[0] == OPTION_TOA && option[1] == TOA_IPV4 && option + TOA_IPV4 <= end) {
			__u32 ipv4;

			__builtin_memcpy(&ipv4, option + 4, 4);
			client->address = mapped(ipv4);
			client->family = AF_INET;
			__builtin_memcpy(&client->port, option + 2, 2);
			return at + TOA_IPV4 <= length;
		}
		if (option[0] == OPTION_TOA && option[1] == TOA_IPV6 && option + TOA_IPV6 <= end) {
			__builtin_memcpy(&client->address, option + 4, 16);
			client->family = AF_INET6;
			__builtin_memcpy(&client->port, option + 2, 2);
			return at + TOA_IPV6 <= length;
		}
		if (option[1] < 2)
			return 0;
		at += option[1];
	}
	return 0;
}

/*
 * Whether a connection comes from a director's full NAT. Always false for a connection to a VIP, which uses direct
 * server return: its client could forge both the source address and the TCP options.
 */
static __always_inline int is_from_full_nat(struct bpf_sock_ops *ops)
{
	struct address peer, local;

	peer = mapped(ops->remote_ip4);
	local = mapped(ops->local_ip4);
	/* Stops clang from merging these reads with those below at a variable offset, which the kernel rejects. */
	COMPILER_BARRIER();
	if (ops->family == AF_INET6) {
		struct address peer6 = { { ops->remote_ip6[0], ops->remote_ip6[1], ops->remote_ip6[2],
					   ops->remote_ip6[3] } };
		struct address local6 = { { ops->local_ip6[0], ops->local_ip6[1], ops->local_ip6[2],
					    ops->local_ip6[3] } };

		COMPILER_BARRIER();
		/* An IPv4 connection to an IPv6 socket has both addresses mapped. If only the peer's is mapped,
		 * that address was the source of an IPv6 packet. */
		if (is_mapped(&peer6) != is_mapped(&local6) || (is_mapped(&peer6) && peer6.words[3] != peer.words[3]))
			return 0;
		peer = peer6;
		local = local6;
	}
	return is_lip(&peer) && !(role(&local) & IS_VIP);
}

/* Runs once for a connection, so no later segment can replace its client. */
SEC("sockops")
int learn_client(struct bpf_sock_ops *ops)
{
	struct client client = {};
	int has_toa, trusted;

	if (ops->op != BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB)
		return 1;
	trusted = is_from_full_nat(ops);
	has_toa = read_toa(ops, &client);
	if (has_toa && trusted && ops->sk &&
	    bpf_sk_storage_get(&clients, ops->sk, &client, BPF_SK_STORAGE_GET_F_CREATE))
		count(CLIENTS_LEARNED);
	else if (has_toa && !trusted)
		count(CLIENTS_FOREIGN);
	else if (trusted)
		count(CLIENTS_ABSENT);
	return 1;
}

static __always_inline struct client *client_of(void *socket)
{
	return socket ? bpf_sk_storage_get(&clients, socket, 0, 0) : 0;
}

SEC("cgroup/getpeername4")
int show_client4(struct bpf_sock_addr *ctx)
{
	struct client *client = client_of(ctx->sk);

	/* An IPv6 client address does not fit into the caller's structure, so the caller sees the LIP. */
	if (client && client->family == AF_INET) {
		ctx->user_ip4 = client->address.words[3];
		ctx->user_port = client->port;
	}
	return 1;
}

SEC("cgroup/getpeername6")
int show_client6(struct bpf_sock_addr *ctx)
{
	struct client *client = client_of(ctx->sk);

	if (client) {
		ctx->user_ip6[0] = client->address.words[0];
		ctx->user_ip6[1] = client->address.words[1];
		ctx->user_ip6[2] = client->address.words[2];
		ctx->user_ip6[3] = client->address.words[3];
		ctx->user_port = client->port;
	}
	return 1;
}

/*
 * Leaves the result of a getsockopt() call unchanged. After the last program, Linux copies `optlen` bytes and `optlen`
 * itself to the caller, unless `optlen` is 0. After an error, that copy would overwrite the required length that the
 * kernel has reported. With a length beyond the buffer, the copy would turn success into EFAULT. In all other cases the
 * copy is harmless, and it may carry another program's answer.
 */
static __always_inline int keep_result(struct bpf_sockopt *ctx)
{
	long capacity = (long)ctx->optval_end - (long)ctx->optval;

	COMPILER_BARRIER();
	if (ctx->retval || ctx->optlen > capacity)
		ctx->optlen = 0;
	return 1;
}

SEC("cgroup/getsockopt")
int tell_client(struct bpf_sockopt *ctx)
{
	struct client *client;
	__u8 *result = ctx->optval;

	if (ctx->level != 0 || (ctx->optname != GET_CLIENT && ctx->optname != GET_IPV6_CLIENT))
		return keep_result(ctx);
	client = client_of(ctx->sk);
	if (!client || result + RESULT_BYTES > (__u8 *)ctx->optval_end)
		return keep_result(ctx);
	if (ctx->optname == GET_CLIENT) {
		__builtin_memcpy(result, &client->family, 2);
		__builtin_memcpy(result + 2, &client->port, 2);
		if (client->family == AF_INET) {
			__builtin_memset(result + 4, 0, 16);
			__builtin_memcpy(result + 4, &client->address.words[3], 4);
		} else {
			__builtin_memcpy(result + 4, &client->address, 16);
		}
	} else if (client->family == AF_INET6) {
		__builtin_memcpy(result, &client->address, 16);
		__builtin_memcpy(result + 16, &client->port, 2);
		result[18] = 0;
		result[19] = 0;
	} else {
		return keep_result(ctx);
	}
	COMPILER_BARRIER();
	ctx->optlen = RESULT_BYTES;
	COMPILER_BARRIER();
	ctx->retval = 0;
	return 1;
}

#endif
