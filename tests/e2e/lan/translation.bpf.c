/* Translates the TCP port 9100 to 9000 and back, and ends the chain of programs, as a service proxy at tc does. */
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/pkt_cls.h>

static long (*load_bytes)(void *, __u32, void *, __u32) = (void *)BPF_FUNC_skb_load_bytes;
static long (*store_bytes)(void *, __u32, void *, __u32, __u64) = (void *)BPF_FUNC_skb_store_bytes;
static long (*replace_checksum)(void *, __u32, __u64, __u64, __u64) = (void *)BPF_FUNC_l4_csum_replace;

char license_text[] __attribute__((section("license"))) = "Dual BSD/GPL";

static __attribute__((always_inline)) int translate(struct __sk_buff *skb, int offset, __u16 old, __u16 new)
{
	int is_v6 = skb->protocol == __builtin_bswap16(ETH_P_IPV6);
	int tcp = ETH_HLEN + (is_v6 ? 40 : 20);
	__u8 protocol = 0;
	__u16 port = 0;

	load_bytes(skb, ETH_HLEN + (is_v6 ? 6 : 9), &protocol, sizeof(protocol));
	load_bytes(skb, tcp + offset, &port, sizeof(port));
	if (protocol != IPPROTO_TCP || port != __builtin_bswap16(old))
		return TC_ACT_OK;
	new = __builtin_bswap16(new);
	replace_checksum(skb, tcp + 16, port, new, sizeof(port));
	store_bytes(skb, tcp + offset, &new, sizeof(new), 0);
	return TC_ACT_OK;
}

__attribute__((section("classifier"))) int requests(struct __sk_buff *skb)
{
	return translate(skb, 2, 9100, 9000);
}

__attribute__((section("classifier"))) int replies(struct __sk_buff *skb)
{
	return translate(skb, 0, 9000, 9100);
}
