/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* All BPF programs of a backend. They are in one object because they share maps. */
#include <linux/bpf.h>
#include <linux/pkt_cls.h>

#include "clients.h"
#include "replies.h"
#include "tunnels.h"

char license_text[] SEC("license") = "Dual BSD/GPL";
