/* Succeeds if a pinned BPF program is compiled to arm64 code that has a barrier for each atomic exchange. */
#include <linux/bpf.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

#define COUNT(array) (sizeof(array) / sizeof(*array))

static struct bpf_insn source[1 << 17];
static __u32 code[1 << 19];

int main(int argc, char **argv)
{
	struct bpf_prog_info info = { .xlated_prog_insns = (long)source, .xlated_prog_len = sizeof(source),
				      .jited_prog_insns = (long)code, .jited_prog_len = sizeof(code) };
	static union bpf_attr pinned, query;
	int exchanges = 0, swpal = 0, dmb = 0;

	pinned.pathname = (long)argv[argc - 1];
	query.info.bpf_fd = syscall(SYS_bpf, BPF_OBJ_GET, &pinned, sizeof(pinned));
	query.info.info = (long)&info;
	query.info.info_len = sizeof(info);
	if (syscall(SYS_bpf, BPF_OBJ_GET_INFO_BY_FD, &query, sizeof(query))) {
		perror("bpf");
		return 1;
	}
	for (size_t i = 0; i < COUNT(source); i++)
		exchanges += source[i].code == (BPF_STX | BPF_ATOMIC | BPF_DW) && source[i].imm == BPF_XCHG;
	for (size_t i = 0; i < COUNT(code); i++) {
		swpal += (code[i] & 0xffe0fc00) == 0xf8e08000;
		dmb += code[i] == 0xd5033bbf;
	}
	printf("%s: %u instructions verified, %d exchanges, %d SWPAL, %d DMB ISH\n", argv[argc - 1], info.verified_insns,
	       exchanges, swpal, dmb);
	return !exchanges || swpal + dmb != exchanges;
}
