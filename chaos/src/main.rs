//! `holdfast-chaos`: creates a lab, generates traffic, injects faults and evaluates the results.

fn main() -> std::process::ExitCode {
    holdfast_chaos::program::main(holdfast_version::version!())
}
