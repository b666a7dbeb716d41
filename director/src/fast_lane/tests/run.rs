//! Runs a program on a frame, without an interface.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The result of a run.
pub(crate) struct RunResult {
    /// The program's verdict, such as `XDP_DROP`.
    pub(crate) verdict: u32,
    /// The resulting frame, including any bytes that the program prepended.
    pub(crate) frame: Vec<u8>,
    /// The mean duration of one repetition, in nanoseconds.
    pub(crate) ns: u32,
}

/// Runs a program `times` times on the same buffer (`BPF_PROG_TEST_RUN`).
pub(crate) fn run(program: BorrowedFd<'_>, frame: &[u8], times: u32) -> RunResult {
    try_run(program, frame, frame.len(), times).unwrap()
}

/// Runs a tc program on a packet as if a network card had supplied its checksum. Linux 6.11 and later verify that
/// checksum afterwards.
pub(crate) fn run_summed(program: BorrowedFd<'_>, frame: &[u8]) -> RunResult {
    const BPF_F_TEST_SKB_CHECKSUM_COMPLETE: u32 = 1 << 2;
    match run_with(program, frame, frame.len(), 1, BPF_F_TEST_SKB_CHECKSUM_COMPLETE) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => run(program, frame, 1),
        result => result.unwrap_or_else(|error| panic!("{error}: {frame:02x?}")),
    }
}

/// Like [`run`], for a frame whose first buffer has `linear` bytes.
pub(crate) fn try_run(
    program: BorrowedFd<'_>,
    frame: &[u8],
    linear: usize,
    times: u32,
) -> io::Result<RunResult> {
    run_with(program, frame, linear, times, 0)
}

#[allow(unsafe_code)]
fn run_with(
    program: BorrowedFd<'_>,
    frame: &[u8],
    linear: usize,
    times: u32,
    flags: u32,
) -> io::Result<RunResult> {
    /// The `test` member of `union bpf_attr`.
    #[repr(C)]
    #[derive(Default)]
    struct Attributes {
        program: u32,
        verdict: u32,
        size_in: u32,
        size_out: u32,
        data_in: u64,
        data_out: u64,
        repeat: u32,
        duration: u32,
        context_size_in: u32,
        context_size_out: u32,
        context_in: u64,
        context_out: u64,
        flags: u32,
        cpu: u32,
    }
    let mut out = vec![0; frame.len() + 64];
    let mut attributes = Attributes {
        program: program.as_raw_fd().cast_unsigned(),
        size_in: frame.len() as u32,
        size_out: out.len() as u32,
        data_in: frame.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        repeat: times,
        flags,
        ..Attributes::default()
    };
    // `struct xdp_md`; its second member is `data_end`.
    let context = [0, linear as u32, 0, 0, 0, 0];
    if linear < frame.len() {
        attributes.context_size_in = size_of_val(&context) as u32;
        attributes.context_in = context.as_ptr() as u64;
    }
    const BPF_PROG_TEST_RUN: i32 = 10;
    // SAFETY: `attributes` has the layout that `BPF_PROG_TEST_RUN` expects, and points to buffers that outlive the
    // call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_TEST_RUN,
            &raw mut attributes,
            size_of::<Attributes>(),
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    out.truncate(attributes.size_out as usize);
    Ok(RunResult { verdict: attributes.verdict, frame: out, ns: attributes.duration })
}
