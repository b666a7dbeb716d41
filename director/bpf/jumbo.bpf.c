/* SPDX-License-Identifier: GPL-2.0-only OR BSD-2-Clause */
/* The programs for interfaces whose frames are longer than a page and arrive in several buffers. */
#define MULTI_BUFFER
#include "steer.bpf.c"
