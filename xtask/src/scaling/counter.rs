//! Counts the blocks of instructions that a process executes, using valgrind's scheduler statistics.
//!
//! A block ends at a jump and has about ten instructions. Virtual machines often lack hardware counters, and
//! counting single instructions with callgrind takes ten times as long.

use std::path::Path;
use std::process::Command;

pub fn under_valgrind(program: &Path) -> Command {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--quiet", "--tool=none", "--log-fd=1"]).arg(program);
    // The allocator returns free pages on a timer, which would charge whichever case is running.
    valgrind.env("MIMALLOC_PURGE_DELAY", "-1");
    valgrind
}

/// Has valgrind print its statistics to standard output. Does nothing without valgrind.
#[allow(unsafe_code)]
pub fn print() {
    const MONITOR_COMMAND: usize = 0x1202;
    let request = [MONITOR_COMMAND, c"v.info stats".as_ptr().expose_provenance(), 0, 0, 0, 0];
    // SAFETY: these are valgrind's markers for a client request. The rotations add up to nothing, and
    // valgrind only reads `request` and writes the result register.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        std::arch::asm!(
            "rol rdi, 3; rol rdi, 13; rol rdi, 61; rol rdi, 51; xchg rbx, rbx",
            in("rax") request.as_ptr(),
            out("rdx") _,
        );
        #[cfg(target_arch = "aarch64")]
        std::arch::asm!(
            "ror x12, x12, #3", "ror x12, x12, #13", "ror x12, x12, #51", "ror x12, x12, #61",
            "orr x10, x10, x10",
            in("x4") request.as_ptr(),
            out("x3") _,
        );
    }
}

/// The blocks executed so far, if this line of the statistics has them.
pub fn parse(line: &str) -> Option<u64> {
    line.strip_suffix(" event checks.")?.rsplit(' ').next()?.replace(',', "").parse().ok()
}
